"""Sums of packed signs: one order of additions, whatever does them."""

from __future__ import annotations

from functools import reduce

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.bits import pack_bits
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.signs import accumulate_block_signs, accumulate_signs


@given(st.data())
def test_every_sum_is_the_loops(data: st.DataObject) -> None:
    """The order of the additions, written out one coordinate at a time."""
    sizes = data.draw(st.lists(st.sampled_from([1, 2, 4, 7, 8, 64, 100, 2048, 4096]), min_size=1, max_size=4))
    m, dtype = data.draw(st.integers(1, 20) | st.just(267)), data.draw(st.sampled_from([np.float32, np.float64]))
    rng = np.random.default_rng(data.draw(st.integers(0, 2**32)))
    signs, before = rng.integers(0, 2, (m, sum(sizes)), dtype=np.bool_), rng.standard_normal(sum(sizes)).astype(dtype)
    weights = rng.standard_normal((m, len(sizes))) * 10.0 ** rng.integers(-5, 5, (m, 1))
    own = np.where(signs, 1, -1).astype(dtype) * np.repeat(weights.astype(dtype), sizes, axis=1)  # (m, d)
    wanted = before.copy()
    for first in range(0, m, 8):
        thirds = [reduce(np.add, own[start : min(start + 3, first + 8)]) for start in range(first, min(first + 8, m), 3)]
        wanted += reduce(np.add, thirds)
    for target in kernels.available():
        out = before.copy()
        with kernels.using(target):
            accumulate_block_signs(out, Bitmaps.of_bytes([pack_bits(row) for row in signs]), weights, sizes)
        assert out.tobytes() == wanted.tobytes(), target


@pytest.mark.parametrize("threads", [1, 2, 5])
def test_threads_and_targets_agree(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    bitmaps, weights = [rng.bytes(62_500) for _ in range(80)], rng.standard_normal(80)
    found = set()
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    for target in kernels.available():
        out = np.zeros(499_999, np.float32)
        with kernels.using(target):
            accumulate_signs(out, bitmaps, weights)
        found.add(out.tobytes())
    assert len(found) == 1


def test_no_vector_adds_nothing() -> None:
    out = np.ones(9, np.float32)
    accumulate_signs(out, [], np.zeros(0))
    assert out.tolist() == [1.0] * 9

"""Inner products of all pairs of packed signs: one order of additions, whatever does them."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.bits import pack_bits
from flwr_robustcomp.compressors.columns import Signs, sign_products
from flwr_robustcomp.ops.signs import Pieces

Values = npt.NDArray[np.int64]


def packed(values: Values, scales: npt.NDArray[np.float64], sizes: list[int]) -> Signs:
    """Return rows over {-1, 1} or {-1, 0, 1} as `Signs`."""
    minus = [pack_bits(row < 0) for row in values] if (values == 0).any() else None
    return Signs(scales, sizes, [pack_bits(row > 0) for row in values], minus)


def _looped(values: Values, scales: npt.NDArray[np.float64], sizes: list[int]) -> npt.NDArray[np.float64]:
    """The order of the additions, written out one pair at a time."""
    m, pieces = len(values), Pieces.of(sizes)
    products = np.zeros((m, m))
    for i in range(m):
        for j in range(i, m):
            counts = np.add.reduceat(values[i] * values[j], pieces.starts[:-1]).astype(np.float64).tolist()
            if scales.shape[1] == 1:
                found = sum(counts) * scales[i, 0] * scales[j, 0]
            else:
                pairs = zip(counts, scales[i, pieces.blocks], scales[j, pieces.blocks], strict=True)
                found = list(accumulate(count * a * b for count, a, b in pairs))[-1]
            products[i, j] = products[j, i] = found
    return products


@given(st.data())
def test_every_product_is_the_loops(data: st.DataObject) -> None:
    sizes = data.draw(
        st.one_of(
            st.lists(st.sampled_from([1, 2, 4, 7, 8, 64, 100, 4096, 5000]), min_size=1, max_size=4),
            st.sampled_from([[64] * 70, [8] * 30 + [3], [4096] * 9 + [128, 2, 1]]),
        )
    )
    m, zeros = data.draw(st.integers(1, 9)), data.draw(st.booleans())
    rng = np.random.default_rng(data.draw(st.integers(0, 2**32)))
    values = rng.integers(-1, 2, (m, sum(sizes))) if zeros else 2 * rng.integers(0, 2, (m, sum(sizes))) - 1
    scales = rng.random((m, len(sizes))) * 10.0 ** rng.integers(-5, 5, (m, 1))
    wanted = _looped(values, scales, sizes)
    for target in kernels.available():
        with kernels.using(target):
            assert sign_products(packed(values, scales, sizes)).tobytes() == wanted.tobytes(), target


@pytest.mark.parametrize("bucket", [8, 32, 64, 256, 1003])
@pytest.mark.parametrize("chosen", [[3, 0], [15], [2, 15, 3], list(range(16))])
def test_a_sketch_sees_the_chosen_runs_only(bucket: int, chosen: list[int]) -> None:
    d, rng = 1003, np.random.default_rng(1)
    sizes = [bucket] * (d // bucket) + [d % bucket] * (d % bucket > 0)
    values, scales = rng.integers(-1, 2, (5, d)), rng.random((5, len(sizes)))
    seen = (values * np.repeat(scales, sizes, axis=1))[:, np.isin(np.arange(d) // 64, chosen)]
    found = sign_products(packed(values, scales, sizes), np.array(chosen))
    assert found == pytest.approx(seen @ seen.T * 16 / len(chosen), rel=1e-12)
    assert np.array_equal(found, found.T)


@pytest.mark.parametrize("threads", [2, 5])
def test_threads_change_nothing(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    signs = Signs(rng.random((50, 98)), [4096] * 98, [rng.bytes(50_176) for _ in range(50)])
    alone = sign_products(signs)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    assert sign_products(signs).tobytes() == alone.tobytes()

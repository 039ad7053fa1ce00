"""Inner products of packed signs with a dense vector: one order of additions, whatever does them."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.bits import pack_bits
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.norms import total
from flwr_robustcomp.ops.signs import PIECE, sign_dots


def _looped(signed: npt.NDArray[np.float64]) -> float:
    """The order of the additions of one block, written out."""
    pieces = []
    for start in range(0, signed.size, PIECE):
        found = 0.0
        for word in range(start, min(start + PIECE, signed.size), 64):
            own = signed[word : min(word + 64, start + PIECE)].tolist()
            own += [0.0] * (64 - len(own))
            terms = [((own[q] + own[q + 1]) + own[q + 2]) + own[q + 3] for q in range(0, 64, 4)]
            while len(terms) > 1:
                half = len(terms) // 2
                terms = [a + b for a, b in zip(terms[:half], terms[half:], strict=True)]
            found += terms[0]
        pieces.append(found)
    return float(total(np.array(pieces)))


@pytest.mark.slow
@given(
    st.lists(st.sampled_from([1, 2, 4, 7, 8, 64, 100, 4096, 9000]), min_size=1, max_size=4),
    st.integers(1, 9),
    st.integers(0, 2**32),
)
def test_every_product_is_the_loops(sizes: list[int], m: int, seed: int) -> None:
    rng, d = np.random.default_rng(seed), sum(sizes)
    signs, x = rng.integers(0, 2, (m, d), dtype=np.bool_), rng.standard_normal(d) * 10.0 ** rng.integers(-5, 5, d)
    blocks = [np.split(np.where(row, x, -x), np.cumsum(sizes)[:-1]) for row in signs]
    wanted = np.array([[_looped(block) for block in row] for row in blocks])
    for target in kernels.available():
        with kernels.using(target):
            assert sign_dots(Bitmaps.of_bytes([pack_bits(row) for row in signs]), x, sizes).tobytes() == wanted.tobytes(), (
                target
            )


@pytest.mark.parametrize("threads", [2, 5])
def test_threads_change_nothing(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    bitmaps, x = Bitmaps.of_bytes([rng.bytes(62_500) for _ in range(200)]), rng.standard_normal(499_999)
    alone = sign_dots(bitmaps, x, [x.size])
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    assert sign_dots(bitmaps, x, [x.size]).tobytes() == alone.tobytes()

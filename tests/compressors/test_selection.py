"""The choice of the largest entries: by magnitude, of equal ones the first, whatever a sample of them says."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.compressors import _sparse as selection
from flwr_robustcomp.compressors._sparse import largest_entries


def sorted_out(x: npt.NDArray[np.floating], k: int) -> list[int]:
    return sorted(np.argsort(-np.abs(x), kind="stable")[:k].tolist())


@given(x=st.lists(st.integers(-5, 5), min_size=1, max_size=60), share=st.floats(0.01, 1))
def test_the_largest_entries_and_of_equal_ones_the_first(x: list[int], share: float) -> None:
    k = max(1, int(share * len(x)))
    order = sorted(range(len(x)), key=lambda i: (-abs(x[i]), i))
    assert largest_entries(np.array(x, np.float32), k).tolist() == sorted(order[:k])


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("kind", ["normal", "equal", "zeros", "hidden", "few values"])
def test_long_vectors_whatever_their_sample_says(kind: str, dtype: type[np.floating]) -> None:
    d = 4 * selection._SAMPLE + 13
    rng = np.random.default_rng(0)
    x = rng.standard_normal(d).astype(dtype)
    if kind == "equal":
        x[:] = -1
    elif kind == "zeros":
        x[rng.random(d) < 0.999] = 0
    elif kind == "hidden":  # the sample sees large entries only
        x[:: d // selection._SAMPLE] = 100
    elif kind == "few values":
        x = np.round(x)
    for k in (1, 300, d // 8):
        assert largest_entries(x, k).tolist() == sorted_out(x, k), k

"""Positions that follow from a seed: any set is as likely as any other, and every reader finds the same."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.compressors.sparsifiers import drawn_positions

MASK = 2**64 - 1


def place(seed: int, i: int, d: int) -> int:
    """The place that output i + 1 of splitmix64 names, as the docstring of `RandomK` puts it."""
    z = seed + (i + 1) * 0x9E3779B97F4A7C15 & MASK
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 & MASK
    z = (z ^ z >> 27) * 0x94D049BB133111EB & MASK
    return ((z ^ z >> 31) >> 32) * d >> 32


@given(seed=st.integers(0, MASK), d=st.integers(1, 200), share=st.floats(0, 1))
def test_they_are_the_first_distinct_places(seed: int, d: int, share: float) -> None:
    k = max(1, int(share * d))
    few, i, found = min(k, d - k), 0, set[int]()
    while len(found) < few:
        found.add(place(seed, i, d))
        i += 1
    wanted = sorted(found if few == k else set(range(d)) - found)
    assert drawn_positions(seed, k, d).tolist() == wanted


@pytest.mark.slow
@pytest.mark.parametrize("k", [1, 2, 3, 4])
def test_every_set_is_as_likely_as_any_other(k: int) -> None:
    draws = 6000
    counts = Counter(tuple(drawn_positions(seed * 7919, k, 5).tolist()) for seed in range(draws))
    expected = draws / (5 if k in (1, 4) else 10)
    assert len(counts) == draws / expected
    assert max(abs(count - expected) for count in counts.values()) < 5 * np.sqrt(expected)

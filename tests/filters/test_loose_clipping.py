"""Filters see vectors of honest length, and what they keep counts with a little more."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.filters import (
    Directions,
    Filter,
    GeometricMedian,
    LooseClipping,
    MultiKrum,
    NearestNeighborMixing,
    Norm,
    NormClipping,
    Spectral,
    Vectors,
    chain,
)
from flwr_robustcomp.filters.base import chain_rows, norm_bound_of
from flwr_robustcomp.filters.similarity import spread_seen

M, T = 15, 3


def _vectors(seed: int) -> np.ndarray:
    """Return honest vectors of very different lengths, and colluders."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((M, 30)) * np.exp(rng.standard_normal((M, 1)))
    x[:T] = -3 * x[T:].mean(axis=0)
    return x


@pytest.mark.slow
@given(seed=st.integers(0, 2**32 - 1), margin=st.floats(1, 10))
@pytest.mark.parametrize("later", [[], [Directions(T), Spectral(T)], [MultiKrum(T)], [Spectral(T, slack=None)]], ids=str)
def test_what_later_filters_keep_of_clipped_vectors_is_clipped_less(later: Sequence[Filter], seed: int, margin: float) -> None:
    x = _vectors(seed)
    norms = np.linalg.norm(x, axis=1)
    radius = np.sort(norms)[M - T - 1]
    clipped = x * np.minimum(1, radius / norms)[:, None]
    kept = chain(later, Vectors.of_gram(clipped @ clipped.T)) > 0
    counted = np.minimum(norms, np.maximum(radius, 2 * margin * radius - norms))
    longer = x * (counted / norms)[:, None]
    ours = chain([LooseClipping(T, margin), *later], Vectors.of_gram(x @ x.T)) @ x
    assert np.allclose(ours, longer[kept].mean(axis=0))


@pytest.mark.parametrize("later", [[GeometricMedian(T)], [NearestNeighborMixing(T)], [NormClipping(0, radius=0.1)]], ids=str)
def test_what_later_filters_mix_or_shorten_stays_as_they_made_it(later: Sequence[Filter]) -> None:
    x = _vectors(0)
    loose, tight = (chain_rows([one, *later], Vectors.of_gram(x @ x.T)) for one in (LooseClipping(T), NormClipping(T)))
    assert np.array_equal(loose, tight)


def test_the_promise_is_the_margin_whatever_keeps_vectors_after_it() -> None:
    for later in ([], [Norm(T)], [Directions(T), Spectral(T)]):
        assert norm_bound_of([LooseClipping(T), *later], M) == 1.5
    assert norm_bound_of([LooseClipping(0), Norm(0)], M) == 1.0  # where nobody lies nothing is longer than the longest


@given(length=st.floats(0, 100), margin=st.floats(1, 10))
def test_a_length_counts_without_a_jump_up_to_the_margin_and_not_at_all_far_beyond(length: float, margin: float) -> None:
    def counted(longest: float) -> float:
        norms = np.array([1.0] * M + [longest])
        return float(chain_rows([LooseClipping(1, margin)], Vectors.of_gram(np.diag(norms**2)))[-1, -1] * longest)

    assert counted(length) <= min(length, margin) * (1 + 1e-9)
    assert counted(length + 1e-6) == pytest.approx(counted(length), abs=2e-6)
    assert counted(min(length, margin)) == pytest.approx(min(length, margin))
    assert counted(2 * margin - 1 + length) == pytest.approx(1.0)


def test_zeros_stay_zeros() -> None:
    x = np.zeros((M, 2))
    x[0] = 7.0
    assert np.array_equal(chain([LooseClipping(T)], Vectors.of_gram(x @ x.T)) @ x, np.zeros(2))


def test_the_spread_of_a_round_is_that_of_the_clipped_vectors() -> None:
    x = _vectors(1)
    vectors = Vectors.of_gram(x @ x.T)
    assert spread_seen([LooseClipping(T), Spectral(T)], vectors, T) == spread_seen([NormClipping(T), Spectral(T)], vectors, T)

"""DeMoA: being heard rarely is like being compressed, and a majority of all nodes is enough."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import ByzDM21, DeMoA
from flwr_robustcomp.theory.research.momentum import sampling_failure

RUN: dict[str, Any] = {"gap": 1.0, "smoothness": 1.0, "mean_smoothness": 1.5, "rounds": 10_000, "robustness": 0.5}


@pytest.mark.slow
@given(st.floats(0.01, 1))
def test_participation_is_a_delta(share: float) -> None:
    more: dict[str, Any] = {**RUN, "dissimilarity": 0.3, "start": 2.0}
    absent, compressed = DeMoA(**more, participation=share), ByzDM21(**more, delta=share, double=False)
    assert absent.largest_step == compressed.largest_step
    assert absent.bound(absent.largest_step / 2) == pytest.approx(compressed.bound(absent.largest_step / 2))


def test_absence_costs_steps_and_not_accuracy() -> None:
    rare, often = (DeMoA(**RUN, participation=share, dissimilarity=1.0, noise=0.5, honest=20) for share in (0.05, 1.0))
    assert rare.floor == often.floor
    assert rare.largest_step == pytest.approx(0.05 / (2 * 1.5 * 1.5), rel=0.05)


@pytest.mark.parametrize("share", [0.02, 0.3, 0.9])
def test_the_largest_step_is_half_of_the_largest_at_least(share: float) -> None:
    alike = DeMoA(**{**RUN, "mean_smoothness": 1.0, "robustness": 0.0}, participation=share)
    limit = 2 * share / (2 - share)
    assert 0.45 * limit < alike.largest_step < limit
    for factor, converges in ((0.98, True), (1.02, False)):
        # (w, m) of F(w) = w^2 / 2: the model moves by -gamma m, after m became w or did not; moments need no draws.
        step = np.array([[1.0, -factor * limit], [0.0, 1.0]])
        heard, absent = step @ np.array([[1.0, 0.0], [1.0, 0.0]]), step
        moments = share * np.kron(heard, heard) + (1 - share) * np.kron(absent, absent)
        assert (np.max(np.abs(np.linalg.eigvals(moments))) < 1) is np.bool_(converges)


def test_samples_with_a_byzantine_majority() -> None:
    assert sampling_failure(100, 49, 100) == 0
    assert sampling_failure(100, 50, 100) == 1  # a half is no minority
    assert sampling_failure(10, 1, 1) == pytest.approx(0.1)
    assert sampling_failure(10, 1, 1, rounds=2) == pytest.approx(0.19)
    assert sampling_failure(10**4, 10, 500) < 1e-30
    assert sampling_failure(100, 20, 10, tolerated=2) > sampling_failure(100, 20, 10) > sampling_failure(100, 20, 20)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"participation": 0.0}, r"participation must be in \(0, 1\], got 0.0"),
        ({"mean_smoothness": 0.5}, "mean_smoothness must be at least L_F = 1"),
        ({"omega": 1.0}, "omega must be below 0.4444 for this beta and robustness, or nothing is proved, got 1.0"),
        ({"beta": 1.0}, r"beta must be in \[0, 1\), got 1.0"),
        ({"noise": -1.0}, "noise must be at least 0, got -1.0"),
    ],
)
def test_bad_values_are_named(options: dict[str, Any], named: str) -> None:
    good: dict[str, Any] = {**RUN, "participation": 0.1}
    with pytest.raises(ConfigurationError, match=named):
        DeMoA(**{**good, **options})
    with pytest.raises(ConfigurationError, match=r"step_size must be in \(0, "):
        DeMoA(**good).bound(1.0)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [((0, 0, 1), "nodes"), ((5, 6, 1), "byzantine"), ((5, 1, 6), "sampled"), ((5, 1, 0), "sampled")],
)
def test_impossible_samples_are_named(arguments: tuple[int, int, int], named: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{named} must be"):
        sampling_failure(*arguments)

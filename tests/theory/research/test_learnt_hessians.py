from __future__ import annotations

import itertools

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.theory import LearntHessians

_small = st.floats(0, 0.3)


@given(st.floats(0.2, 1), _small, _small, _small)
def test_near_enough_distances_halve_and_ever_faster(delta: float, roughness: float, distance: float, unknown: float) -> None:
    run = LearntHessians(curvature=1.0, roughness=roughness, delta=delta, distance=distance, unknown=unknown)
    assume(run.halves)
    bounds = [run.bound(rounds) for rounds in range(60)]
    assert all(after <= before / 2 + 1e-300 for before, after in itertools.pairwise(bounds))
    assert bounds[59] <= 0.05 * bounds[58] + 1e-300


def test_too_far_away_it_promises_nothing() -> None:
    run = LearntHessians(curvature=1.0, roughness=1.0, delta=0.1, distance=10.0, unknown=1.0)
    assert not run.halves and run.bound(5) > 1e6
    with pytest.raises(ConfigurationError, match="rounds must be at least 0"):
        run.bound(-1)
    with pytest.raises(ConfigurationError, match="shift must be at least 0"):
        LearntHessians(curvature=1.0, roughness=1.0, delta=0.1, distance=1.0, unknown=1.0, shift=-1.0)

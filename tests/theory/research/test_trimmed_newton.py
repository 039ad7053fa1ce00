"""COMRADE: its bound is that of the gradient methods in another metric, and projections attain it."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import TrimmedNewton, progress
from flwr_robustcomp.theory.conditions import contraction

_delta = st.floats(0.05, 1)
_shares = st.tuples(st.floats(0, 0.45), st.floats(0, 0.45)).map(sorted)


@given(_delta, _shares)
def test_full_steps_contract_as_theorem_2_does(delta: float, shares: list[float]) -> None:
    alpha, beta = shares
    run = TrimmedNewton(delta=delta, alpha=alpha, beta=beta, curvature=1.0)
    assert run.factor == pytest.approx(contraction(delta, alpha, beta))
    assert TrimmedNewton(delta=delta, alpha=alpha, beta=beta, curvature=1.0, projects=True).factor <= run.factor + 1e-12


@given(_delta, _shares)
def test_projections_have_a_step_that_makes_progress_where_gradient_methods_have_one(delta: float, shares: list[float]) -> None:
    alpha, beta = shares
    assume(abs(progress(delta, alpha, beta)) > 1e-3)

    def factor(step: float) -> float:
        return TrimmedNewton(delta=delta, alpha=alpha, beta=beta, curvature=1.0, projects=True, step_size=step).factor

    best = TrimmedNewton(delta=delta, alpha=alpha, beta=beta, curvature=1.0, projects=True).best_step
    assert (factor(best) < 1) is (progress(delta, alpha, beta) > 0)
    if factor(best) < 1:
        assert factor(best) <= min(map(factor, np.linspace(0.01, 1, 50))) + 1e-12


def test_the_factor_of_projections_is_attained() -> None:
    delta, nodes, byzantine = 0.5, 10, 2
    run = TrimmedNewton(delta=delta, alpha=0.2, beta=0.2, curvature=1.0, projects=True, step_size=0.6)
    w = np.array([3.0, 0.0])
    q = np.array([delta, math.sqrt(delta * (1 - delta))]) * 3.0  # of the kept honest nodes; what is sent whole is trimmed
    assert q @ w == pytest.approx(q @ q) and q @ q == pytest.approx(delta * w @ w)
    left = w - 0.6 * (nodes - 2 * byzantine) / (nodes - byzantine) * q
    liars = -3.0 * left / np.linalg.norm(left)
    after = left - 0.6 * byzantine / (nodes - byzantine) * liars
    assert np.linalg.norm(after) == pytest.approx(run.factor * 3.0)


def test_from_within_reach_the_distance_falls_to_the_floor() -> None:
    options: dict[str, Any] = {"delta": 0.8, "alpha": 0.1, "beta": 0.1, "curvature": 1.0, "dissimilarity": 0.01}
    run = TrimmedNewton(**options, roughness=0.2)
    assert 0 < run.floor < run.reach < math.inf
    assert run.bound(0.99 * run.reach, 2000) == pytest.approx(run.floor)
    assert run.bound(1.01 * run.reach, 2000) > 10 * run.reach
    assert TrimmedNewton(**options).reach == math.inf
    hopeless = TrimmedNewton(**{**options, "alpha": 0.4, "beta": 0.4})
    assert hopeless.floor == math.inf and hopeless.reach == 0


def test_nodes_with_the_same_hessians_leave_nothing_where_nothing_is_lost() -> None:
    options: dict[str, Any] = {"delta": 1.0, "alpha": 0.0, "beta": 0.0, "curvature": 0.1, "dissimilarity": 1.0}
    assert TrimmedNewton(**options, hessian_dissimilarity=0.0).floor == 0
    assert TrimmedNewton(**options).floor == pytest.approx(10)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"delta": 0.0}, r"delta must be in \(0, 1\], got 0.0"),
        ({"beta": 0.5}, r"beta must be in \[0, 0.5\), got 0.5"),
        ({"alpha": 0.2}, r"alpha must be in \[0, beta = 0.1\], got 0.2"),
        ({"curvature": 0.0}, "curvature must be positive, got 0.0"),
        ({"step_size": 1.5}, r"step_size must be in \(0, 1\], got 1.5"),
        ({"damping": -1.0}, "damping must be at least 0, got -1.0"),
    ],
)
def test_bad_values_are_named(options: dict[str, Any], named: str) -> None:
    good: dict[str, Any] = {"delta": 0.5, "alpha": 0.1, "beta": 0.1, "curvature": 1.0}
    with pytest.raises(ConfigurationError, match=named):
        TrimmedNewton(**{**good, **options})
    with pytest.raises(ConfigurationError, match="rounds must be at least 0"):
        TrimmedNewton(**good).bound(1.0, -1)
    with pytest.raises(ConfigurationError, match="distance must be at least 0"):
        TrimmedNewton(**good).bound(-1.0, 1)

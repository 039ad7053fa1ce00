"""Cubic steps with a threshold: what the bound says without liars, and why it has a floor and asks for alike nodes."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.clients.research.second_order import cubic_direction
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import TrimmedCubic
from flwr_robustcomp.theory.conditions import contraction
from flwr_robustcomp.theory.research.second_order import step_spread
from scripts.theory import search
from tests.support.claims.cubic import falls_by_cubic_steps, steps_of_unlike_nodes

GOOD: dict[str, Any] = {"delta": 1.0, "alpha": 0.0, "beta": 0.0, "smoothness": 1.0, "roughness": 1.0, "regularization": 1.0}


@given(st.floats(0.05, 1), st.tuples(st.floats(0, 0.45), st.floats(0, 0.45)).map(sorted))
def test_alike_nodes_err_as_in_theorem_2(delta: float, shares: list[float]) -> None:
    alpha, beta = shares
    run = TrimmedCubic(**{**GOOD, "delta": delta, "alpha": alpha, "beta": beta})
    assert run.kappa == pytest.approx(contraction(delta, alpha, beta))
    assert TrimmedCubic(**{**GOOD, "delta": delta, "alpha": alpha, "beta": beta}, projects=True).kappa <= run.kappa + 1e-12


def test_where_nothing_is_lost_the_rate_is_that_of_nesterov_and_polyak() -> None:
    run = TrimmedCubic(**GOOD)
    assert run.floor == 0 and run.fall(2.0) == pytest.approx(2.0**3 / 12) and run.gradient(2.0) == pytest.approx(2.0**2)
    assert run.rounds(0.01, gap=1.0) == pytest.approx(8 * run.rounds(0.02, gap=1.0), rel=1e-4)


def test_some_regularization_is_enough_while_kappa_is_below_a_half() -> None:
    for delta, enough in ((0.76, True), (0.74, False)):
        run = TrimmedCubic(**{**GOOD, "delta": delta, "regularization": 1000.0})
        assert (run.kappa < 0.5) is enough is (run.floor < math.inf) is (run.rounds(run.floor + 1, gap=1.0) < math.inf)


def test_a_promise_without_a_floor_is_refuted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TrimmedCubic, "fall", lambda self, length: max(0.0, self._cubic) * length**3 / 12)
    assert not search(falls_by_cubic_steps, range(200), seed=0).stands


def test_half_of_the_spread_is_refuted() -> None:
    found = search(steps_of_unlike_nodes, range(470, 480), seed=0)
    assert found.stands and found.largest > 0.5


def test_compression_can_undo_a_step_from_a_saddle_point() -> None:
    hessian, delta = torch.diag(torch.tensor([1.0, -0.1])), 0.8
    p = cubic_direction(torch.zeros(2), hessian, smoothness=1.0)
    q = p + math.sqrt(1 - delta) * p.norm() * torch.tensor([1.0, 0.0])
    assert p @ hessian @ p < 0 < q @ hessian @ q  # the loss falls along p and rises along q, for steps of any length


def test_nodes_that_hardly_differ_can_keep_the_mean_at_a_saddle_point() -> None:
    hessian, tilt = torch.diag(torch.tensor([1.0, -1.0])), torch.tensor([0.0, 1e-3])
    one, other = (cubic_direction(sign * tilt, hessian, smoothness=1.0) for sign in (1, -1))
    assert one.norm() > 2 and (one + other).norm() == 0
    assert step_spread(1e-3, length=2.0, curvature=0.0) == math.inf


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"delta": 0.0}, r"delta must be in \(0, 1\], got 0.0"),
        ({"beta": 0.5}, r"beta must be in \[0, 0.5\), got 0.5"),
        ({"alpha": 0.2}, r"alpha must be in \[0, beta = 0\], got 0.2"),
        ({"roughness": 0.0}, r"roughness must be positive and finite, got 0.0"),
        ({"spread": -1.0}, r"spread must be at least 0, got -1.0"),
    ],
)
def test_bad_values_are_named(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        TrimmedCubic(**{**GOOD, **options})


def test_bad_arguments_are_named() -> None:
    with pytest.raises(ConfigurationError, match=r"length must be at least 0, got -1.0"):
        TrimmedCubic(**GOOD).fall(-1.0)
    with pytest.raises(ConfigurationError, match=r"gap must be at least 0, got -1.0"):
        TrimmedCubic(**GOOD).rounds(1.0, gap=-1.0)
    with pytest.raises(ConfigurationError, match=r"length must be positive, got 0.0"):
        step_spread(0.1, length=0.0, curvature=1.0)
    with pytest.raises(ConfigurationError, match=r"dissimilarity must be at least 0, got -0.1"):
        step_spread(-0.1, length=1.0, curvature=1.0)


@given(st.floats(0.8, 1), st.floats(0.1, 10))
def test_just_above_the_floor_rounds_are_many_and_never_a_fault(delta: float, roughness: float) -> None:
    run = TrimmedCubic(**{**GOOD, "delta": delta, "roughness": roughness, "regularization": 5 * roughness})
    assert run.rounds(math.nextafter(run.floor, math.inf), gap=1.0) > 1e3

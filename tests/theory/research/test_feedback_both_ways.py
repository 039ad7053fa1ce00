"""Memory in both directions: both bounds searched for with adversarial compressors and aggregators."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import ByzEF21BC, PrimalErrorFeedback
from flwr_robustcomp.theory.research.primal_feedback import FeedbackBothWays

UP_DOWN: dict[str, Any] = {"gap": 2.0, "smoothness": 2.0, "delta_up": 0.5, "delta_down": 0.3, "rounds": 40}


def test_the_price_of_unlike_nodes_is_nearly_attained() -> None:
    # The nodes pull along the first axis, and all their compressors err along the second, to and fro.
    theorem = FeedbackBothWays(gap=1e-12, smoothness=2.0, delta_up=0.98, delta_down=1.0, rounds=200, dissimilarity=1.0)
    gamma, w, residuals, total = 0.005, np.zeros(2), np.zeros((2, 2)), 0.0
    for round_ in range(200):
        h = 2.0 * w
        total += float(h @ h)
        p = gamma * (h + np.array([[1.0, 0.0], [-1.0, 0.0]])) + residuals
        residuals = math.sqrt(0.02) * np.linalg.norm(p, axis=1)[:, None] * np.array([0.0, (-1.0) ** round_])
        w = w - (p - residuals).mean(axis=0)
    assert 0.6 * theorem.bound(gamma) < total / 200 <= theorem.bound(gamma)


@pytest.mark.parametrize("deltas", [(0.1, 0.1), (0.5, 0.2), (0.9, 0.9)])
def test_the_largest_step_is_nearly_the_largest(deltas: tuple[float, float]) -> None:
    theorem = FeedbackBothWays(**{**UP_DOWN, "smoothness": 1.0, "delta_up": deltas[0], "delta_down": deltas[1]})
    up, down = (math.sqrt(1 - delta) for delta in deltas)
    limit = 2 * (1 - up) * (1 - down) / ((1 + up) * (1 + down))  # 2 / (1 + 2 Theta)
    assert 0.9 * limit < theorem.largest_step < limit
    for factor, converges in ((0.98, True), (1.02, False)):
        w, v, residual = 1.0, 1.0, 0.0
        for _ in range(30_000):
            p = factor * limit * v + residual
            w, residual = w - (1 + up) * p, -up * p
            v += (1 + down) * (w - v)
            if abs(w) > 1e6 or abs(w) + abs(v) < 1e-6:
                break
        assert (abs(w) < 1e-6) is converges


def test_one_direction_is_the_theorem_of_one_direction() -> None:
    one = PrimalErrorFeedback(gap=2.0, smoothness=2.0, delta=0.3, rounds=40)
    dense_up = {**UP_DOWN, "delta_up": 1.0}
    byzantine = ByzEF21BC(**dense_up, robustness=0.0, mean_smoothness=5.0)
    assert byzantine.largest_step == one.largest_step == FeedbackBothWays(**dense_up).largest_step
    gamma = one.largest_step / 2
    assert byzantine.bound(gamma) == pytest.approx(one.bound(gamma))
    swapped = {**UP_DOWN, "delta_up": 0.3, "delta_down": 0.5}
    assert FeedbackBothWays(**UP_DOWN).largest_step == pytest.approx(FeedbackBothWays(**swapped).largest_step)


@given(up=st.floats(1e-3, 1.0), down=st.floats(1e-3, 1.0), growth=st.floats(0.0, 3.9))
def test_a_rounding_below_the_largest_step_the_bounds_are_large(up: float, down: float, growth: float) -> None:
    deltas: dict[str, Any] = {**UP_DOWN, "smoothness": 1.9, "delta_up": up, "delta_down": down, "dissimilarity": 1.0}
    byzantine = ByzEF21BC(**deltas, robustness=0.5, mean_smoothness=2.0, growth=growth)
    for theorem in (FeedbackBothWays(**deltas), byzantine):
        assert theorem.bound(math.nextafter(theorem.largest_step, 0)) > theorem.bound(theorem.largest_step / 2)


def test_floors_and_rates_for_many_rounds() -> None:
    byzantine = ByzEF21BC(**{**UP_DOWN, "rounds": 10**15}, robustness=0.4, mean_smoothness=2.0, dissimilarity=3.0, growth=0.5)
    assert byzantine.floor == pytest.approx((0.4 * 3 / (1 - 0.4 * math.sqrt(0.5))) ** 2)
    # Attained: where the mean is as long as robustness times the scatter, an aggregator may return zero.
    assert byzantine.bound(1e-6) == pytest.approx(byzantine.floor, rel=1e-3)

    def best(rounds: int, dissimilarity: float) -> float:
        theorem = FeedbackBothWays(**{**UP_DOWN, "rounds": rounds}, dissimilarity=dissimilarity)
        return min(theorem.bound(theorem.largest_step * share) for share in np.geomspace(1e-6, 0.999, 2000))

    assert best(10**7, 0.0) / best(10**9, 0.0) == pytest.approx(100, rel=0.01)
    assert best(10**7, 1.0) / best(10**10, 1.0) == pytest.approx(100, rel=0.05)  # T^(-2/3)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"delta_up": 0.0}, r"delta_up must be in \(0, 1\], got 0.0"),
        ({"delta_down": 2.0}, r"delta_down must be in \(0, 1\], got 2.0"),
        ({"gap": 0.0}, "gap must be positive, got 0.0"),
        ({"growth": 4.0}, r"robustness \* sqrt\(growth\) must be below 1, or nothing converges, got 1.0"),
        ({"mean_smoothness": 1.0}, "mean_smoothness must be at least L_F = 2"),
    ],
)
def test_bad_values_are_named(options: dict[str, Any], named: str) -> None:
    good: dict[str, Any] = {**UP_DOWN, "robustness": 0.5, "mean_smoothness": 2.0}
    with pytest.raises(ConfigurationError, match=named):
        ByzEF21BC(**{**good, **options})
    with pytest.raises(ConfigurationError, match=r"step_size must be in \(0, "):
        ByzEF21BC(**good).bound(1.0)
    with pytest.raises(ConfigurationError, match=r"step_size must be in \(0, "):
        FeedbackBothWays(**UP_DOWN).bound(1.0)

"""Error feedback with Byzantine nodes: its condition, its largest step, and its floor."""

from __future__ import annotations

import math
from typing import Any

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import TrimmedErrorFeedback
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.trimmed_feedback import delta_for_feedback, feedback_contraction

RUN: dict[str, Any] = {"gap": 1.0, "smoothness": 1.0, "delta": 0.6, "alpha": 0.0, "beta": 0.0, "rounds": 100}
GRID = [(a / 40, b / 40) for b in range(20) for a in range(b + 1)]


@pytest.mark.parametrize("projects", [False, True])
@pytest.mark.parametrize("drawn", [False, True])
def test_the_contraction_is_below_1_exactly_from_the_needed_delta_on(projects: bool, drawn: bool) -> None:
    for alpha, beta in GRID:
        needed = delta_for_feedback(alpha, beta, projects=projects, drawn=drawn)
        if not 0 < needed < 1:
            assert needed == 0 if beta == 0 else feedback_contraction(1.0, alpha, beta, projects=projects, drawn=drawn) >= 1
            continue
        assert feedback_contraction(needed, alpha, beta, projects=projects, drawn=drawn) == pytest.approx(1)
        assert feedback_contraction(needed + 1e-6, alpha, beta, projects=projects, drawn=drawn) < 1
        assert delta_for_feedback(alpha, beta, projects=True, drawn=drawn) <= needed


@pytest.mark.parametrize("delta", [0.05, 0.1, 0.5, 0.9])
def test_without_trimming_no_theorem_can_allow_a_larger_step(delta: float) -> None:
    s, theorem = math.sqrt(1 - delta), TrimmedErrorFeedback(**{**RUN, "delta": delta})
    assert theorem.largest_step == pytest.approx(2 / (1 + 2 * lag_factor(delta)))
    for factor, converges in ((0.98, True), (1.02, False)):
        w, residual = 1.0, 0.0
        for _ in range(20_000):
            p = factor * theorem.largest_step * w + residual
            w, residual = w - (1 + s) * p, -s * p
            if abs(w) > 1e6 or abs(w) + abs(residual) < 1e-6:
                break
        assert (abs(w) < 1e-6) is converges


def test_the_floor_of_small_steps_has_no_compression_in_it_where_nobody_is_trimmed() -> None:
    endless = {**RUN, "rounds": 10**15, "epsilon1": 0.5, "epsilon2": 0.1}
    for delta in (0.1, 0.9):
        assert TrimmedErrorFeedback(**{**endless, "delta": delta}).bound(1e-6) == pytest.approx(0.1**2, rel=1e-2)
    trimmed = TrimmedErrorFeedback(**{**endless, "alpha": 0.05, "beta": 0.05})
    c = trimmed.kappa * 0.5 + 0.1
    assert trimmed.bound(1e-7) == pytest.approx((c / (1 - trimmed.kappa)) ** 2, rel=1e-2)


def test_bad_values_are_named() -> None:
    with pytest.raises(ConfigurationError, match=r"delta must be above 0.8521, or nothing is proved, got 0.6"):
        TrimmedErrorFeedback(**{**RUN, "alpha": 0.1, "beta": 0.2})
    with pytest.raises(ConfigurationError, match=r"epsilon1 must be at least 0, got -1"):
        TrimmedErrorFeedback(**RUN, epsilon1=-1)
    with pytest.raises(ConfigurationError, match=r"step_size must be in \(0, "):
        TrimmedErrorFeedback(**RUN).bound(1.0)
    with pytest.raises(ConfigurationError, match=r"alpha must be in \[0, beta = 0.1\], got 0.2"):
        delta_for_feedback(0.2, 0.1)

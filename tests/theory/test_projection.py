"""Compressors that project: what is asked of their delta is attained, and less than of others."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters.clipping import shortest
from flwr_robustcomp.theory import Theorem, needed_delta, progress
from flwr_robustcomp.theory.conditions import contraction
from flwr_robustcomp.theory.projection import ProjectedDescent

GRID = [(a / 40, b / 40) for b in range(20) for a in range(b + 1)]


@pytest.mark.parametrize(("drawn", "form", "general"), [(False, "projection", "sharp"), (True, "drawn-projection", "drawn")])
def test_progress_is_positive_exactly_from_the_needed_delta_on_and_asks_for_less(drawn: bool, form: str, general: str) -> None:
    for alpha, beta in GRID:
        needed = needed_delta(alpha, beta, form=form)  # type: ignore[arg-type]
        assert needed <= needed_delta(alpha, beta, form=general) + 1e-12  # type: ignore[arg-type]
        if 0 < needed < 1:
            assert progress(needed, alpha, beta, drawn=drawn) == pytest.approx(0, abs=1e-12)
            assert progress(needed + 1e-6, alpha, beta, drawn=drawn) > 0
        elif needed:
            assert progress(1.0, alpha, beta, drawn=drawn) <= 1e-12


def test_the_largest_setting_of_the_experiments() -> None:
    assert needed_delta(20 / 200, 22 / 200, form="projection") == pytest.approx(0.1266, abs=1e-4)
    assert needed_delta(20 / 200, 22 / 200, form="sharp") == pytest.approx(0.3989, abs=1e-4)
    assert contraction(0.2, 20 / 200, 22 / 200) > 1 and progress(0.2, 20 / 200, 22 / 200) > 0


@pytest.mark.parametrize("theorem", [1, 2])
def test_no_more_progress_can_be_promised(theorem: Theorem) -> None:
    # Two honest nodes of three project to either side of g, the trimmed ones not at all; liars send -g.
    g, delta, m, byzantine, trim = np.array([2.0, 0.0]), 0.25, 20, 4, 6
    side = math.sqrt(delta * (1 - delta))
    kept = [np.array([delta, side * (-1) ** i]) * 2 for i in range(m - byzantine - trim)]
    sent = np.array([*kept, *[g * (1 + 1e-9)] * trim, *[-g] * byzantine])
    norms = np.linalg.norm(sent, axis=1)
    if theorem == 1:
        norms[: len(kept)] = 2.0
    step = sent[shortest(norms, m - trim)].mean(axis=0)
    assert step == pytest.approx(progress(delta, byzantine / m, trim / m) * g)


def test_a_run_without_adversaries_is_gradient_descent() -> None:
    plain = ProjectedDescent(gap=2.0, smoothness=4.0, delta=1.0, alpha=0.0, beta=0.0, rounds=50)
    assert plain.largest_step == 0.5
    assert plain.bound(0.25) == pytest.approx(2.0 / (0.25 * 50 * 0.5))
    noisy = ProjectedDescent(gap=2.0, smoothness=4.0, delta=1.0, alpha=0.0, beta=0.0, rounds=10**15, epsilon2=0.3)
    assert noisy.bound(1e-6) == pytest.approx(0.3**2, rel=1e-3)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: progress(0.0, 0.1, 0.1), r"delta must be in \(0, 1\], got 0.0"),
        (lambda: progress(0.5, 0.2, 0.1), r"alpha must be in \[0, beta = 0.1\], got 0.2"),
        (lambda: ProjectedDescent(gap=1, smoothness=1, delta=0.1, alpha=0.1, beta=0.1, rounds=1), "delta must be large enough"),
        (lambda: ProjectedDescent(gap=1, smoothness=1, delta=1, alpha=0, beta=0, rounds=0), "rounds must be at least 1"),
        (lambda: ProjectedDescent(gap=1, smoothness=1, delta=1, alpha=0, beta=0, rounds=1).bound(2.0), r"step_size must be in"),
    ],
)
def test_bad_values_are_named(call: Callable[[], object], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        call()

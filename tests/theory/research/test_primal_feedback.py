"""EF21-P: adversarial compressors, errors and noise against its bound, and how near its largest step is to the truth."""

from __future__ import annotations

import itertools
import math
from typing import Any

import numpy as np
import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import PrimalErrorFeedback
from flwr_robustcomp.theory.conditions import contraction
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.research.primal_feedback import sampling_noise

PROBLEM: dict[str, Any] = {"gap": 2.0, "smoothness": 4.0, "delta": 0.4, "rounds": 50}


@pytest.mark.parametrize("stretch", [-1, 1])
@pytest.mark.parametrize("delta", [0.05, 0.5, 1.0])
def test_noise_in_expectation_over_all_its_draws(delta: float, stretch: int) -> None:
    s, sigma, rounds, scale = math.sqrt(1 - delta), 0.7, 10, 3.0
    signs = np.array(list(itertools.product([-1.0, 1.0], repeat=rounds)))  # (1024, rounds): every path has the same weight
    for share in (0.1, 0.5, 0.99):
        theorem = PrimalErrorFeedback(gap=scale / 2, smoothness=scale, delta=delta, rounds=rounds, noise=sigma)
        gamma, total = share * theorem.largest_step, 0.0
        w = v = np.ones(len(signs))
        for t in range(rounds):
            total += float(np.mean((scale * w) ** 2))
            w = w - gamma * (scale * v + sigma * signs[:, t])
            v = v + (1 + stretch * s) * (w - v)
        assert total / rounds <= theorem.bound(gamma)


@pytest.mark.parametrize("delta", [0.003, 0.1, 0.5, 0.9])
def test_the_largest_step_is_nearly_the_largest(delta: float) -> None:
    s, theta = math.sqrt(1 - delta), lag_factor(delta)
    theorem = PrimalErrorFeedback(**{**PROBLEM, "delta": delta})
    limit = 2 / (1 + 2 * theta)
    assert 0.5 * limit < theorem.largest_step * 4.0 < limit
    if delta < 0.01:
        assert theorem.largest_step * 4.0 == pytest.approx(limit, rel=0.01) == pytest.approx(delta / 2, rel=0.01)
    for factor, converges in ((0.98, True), (1.02, False)):
        x, w, v = factor * limit, 1.0, 1.0
        for _ in range(20_000):
            w -= x * v
            v += (1 + s) * (w - v)
            if abs(w) > 1e6 or abs(w) + abs(v) < 1e-6:
                break
        assert (abs(w) < 1e-6) is converges


def test_the_bound_by_hand_and_what_it_becomes() -> None:
    gamma = 0.05
    assert PrimalErrorFeedback(**PROBLEM).bound(gamma) == pytest.approx(2 * 2.0 / (gamma * 50))  # that of gradient descent
    dense = PrimalErrorFeedback(**{**PROBLEM, "delta": 1.0})
    assert dense.largest_step == 0.25
    kappa = contraction(0.9, 0.05, 0.1)
    endless: dict[str, Any] = {**PROBLEM, "rounds": 10**12, "kappa": kappa, "error": 0.3}
    # Attained: where ||grad F|| = 0.3 / (1 - kappa), an error against the gradient may be as long as the gradient.
    assert PrimalErrorFeedback(**endless).bound(1e-6) == pytest.approx((0.3 / (1 - kappa)) ** 2, rel=1e-3)
    noisy: dict[str, Any] = {**PROBLEM, "rounds": 10**12, "noise": 2.0}
    half = PrimalErrorFeedback(**noisy).largest_step / 2
    assert half * 4 * 2.0**2 < PrimalErrorFeedback(**noisy).bound(half) < 5 / 3 * half * 4 * 2.0**2


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"gap": 0.0}, "gap must be positive, got 0.0"),
        ({"delta": 0.0}, r"delta must be in \(0, 1\], got 0.0"),
        ({"rounds": 0}, "rounds must be at least 1, got 0"),
        ({"kappa": 1.0}, r"kappa must be in \[0, 1\), got 1.0"),
        ({"noise": -1.0}, "noise must be at least 0, got -1.0"),
    ],
)
def test_bad_values_are_named(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        PrimalErrorFeedback(**{**PROBLEM, **options})


def test_bad_steps_and_samples_are_named() -> None:
    with pytest.raises(ConfigurationError, match=r"step_size must be in \(0, 0.0629299\), got 0.2"):
        PrimalErrorFeedback(**PROBLEM).bound(0.2)
    with pytest.raises(ConfigurationError, match=r"step_size must be positive, with gamma mu"):
        PrimalErrorFeedback(**PROBLEM).linear_bound(0.2, 1.0)
    with pytest.raises(ConfigurationError, match=r"kappa, error, noise must be 0: the linear rate"):
        PrimalErrorFeedback(**PROBLEM, noise=1.0).linear_bound(0.01, 1.0)
    with pytest.raises(ConfigurationError, match=r"sampled must be in \[1, nodes = 3\], got 4"):
        sampling_noise(3, 4, 1.0)

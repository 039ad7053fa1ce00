"""RoSDHB: what a momentum is good for, and two ends of its bound that are attained."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory import RoSDHB

RUN: dict[str, Any] = {"gap": 1.0, "smoothness": 2.0, "omega": 9.0, "rounds": 10**6, "robustness": 0.5, "dissimilarity": 1.0}


@pytest.mark.slow
def test_without_momentum_masks_attain_the_floor() -> None:
    # One of both coordinates is sent, doubled. Nodes differ in both alike, and the aggregator errs against the gradient.
    rng, gamma, rounds, tilts = np.random.default_rng(0), 1e-3, 20_000, np.array([[1.0, 1.0], [-1.0, -1.0]])
    w, total = np.array([0.5, 0.5]), 0.0  # where both forces are equal
    for _ in range(rounds):
        total += float(w @ w)
        replies = (w + tilts) * 2 * np.eye(2)[rng.integers(2)]
        mean = replies.mean(axis=0)
        scatter = math.sqrt(np.mean(np.sum((replies - mean) ** 2, axis=1)))
        w = w - gamma * (mean - 0.5 * scatter * w / np.linalg.norm(w))
    zeta = math.sqrt(2.0)
    theorem = RoSDHB(gap=0.25, smoothness=1.0, omega=1.0, rounds=rounds, robustness=0.5, beta=0.0, dissimilarity=zeta)
    assert theorem.floor == pytest.approx(0.25 * 2 * zeta**2)
    assert 0.9 * theorem.floor < total / rounds <= theorem.bound(gamma)


def test_a_momentum_lowers_the_floor_to_that_of_the_gradients() -> None:
    floors = [RoSDHB(**RUN, beta=beta).floor for beta in (0.0, 0.9, 0.99, 1 - 1e-9)]
    assert floors == sorted(floors, reverse=True)
    assert floors[0] == pytest.approx(0.25 * 10) and floors[-1] == pytest.approx(0.25, rel=1e-3)
    for omega in (2.0, 9.0, 1e4):
        plain, heavy = (RoSDHB(**{**RUN, "omega": omega}, beta=beta) for beta in (0.0, 1 - 1 / omega))
        assert heavy.floor < 3 * 0.25
        assert heavy.largest_step > 0.22 * plain.largest_step


def test_without_momentum_and_liars_it_is_compressed_gradient_descent() -> None:
    plain = RoSDHB(**{**RUN, "robustness": 0.0}, beta=0.0)
    assert plain.largest_step == pytest.approx(2 / (2.0 * 10))
    assert plain.bound(0.05) == pytest.approx(1.0 / (0.05 * 10**6 * (1 - 0.05 * 2.0 * 10 / 2)))
    assert plain.bound(math.nextafter(plain.largest_step, 0)) > 1e6 * plain.bound(0.05)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"gap": 0.0}, "gap must be positive, got 0.0"),
        ({"omega": -1.0}, "omega must be at least 0, got -1.0"),
        ({"beta": 1.0}, r"beta must be in \[0, 1\), got 1.0"),
        ({"honest": 0}, "honest must be at least 1, got 0"),
    ],
)
def test_bad_values_are_named(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        RoSDHB(**{**RUN, **options})
    with pytest.raises(ConfigurationError, match=r"step_size must be in \(0, "):
        RoSDHB(**RUN).bound(1.0)

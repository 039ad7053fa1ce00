"""The accountant of private replies: exact for Gaussian noise, and no set of one-bit replies leaks more than it says."""

from __future__ import annotations

import itertools
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.privacy import leaked
from flwr_robustcomp.theory import noise_for, privacy_spent

EPSILONS = st.floats(0.01, 50)
DELTAS = st.sampled_from([1e-3, 1e-5, 1e-8])


def above(x: float) -> float:
    """Return the chance of a normal number above x."""
    return math.erfc(x / math.sqrt(2)) / 2


@pytest.mark.parametrize(
    ("noise", "replies", "delta", "epsilon"),
    [
        (10.0, 20, 1e-5, 3.84861),
        (2.0, 1, 1e-5, 4.37718),
        (1.0, 1, 1e-6, 10.99715),
        (50.0, 200, 1e-8, 3.09346),
        (0.5, 1, 1e-5, 24.38161),
    ],
)
def test_what_dp_accounting_says(noise: float, replies: int, delta: float, epsilon: float) -> None:
    """Its PLDAccountant, version 0.6.0, for ``replies`` times GaussianDpEvent(noise / 2)."""
    assert privacy_spent(noise, replies, delta) == pytest.approx(epsilon, abs=1e-5)


@given(epsilon=EPSILONS, replies=st.integers(1, 10_000), delta=DELTAS)
def test_the_noise_of_a_budget_spends_it_and_no_more(epsilon: float, replies: int, delta: float) -> None:
    spent = privacy_spent(noise_for(epsilon, replies, delta), replies, delta)
    assert epsilon * (1 - 1e-6) <= spent <= epsilon * (1 + 1e-9)


@given(epsilon=st.floats(0, 20), mu=st.floats(0.01, 10), where=st.floats(-5, 5))
def test_no_half_line_tells_more_and_one_tells_as_much(epsilon: float, mu: float, where: float) -> None:
    def told(t: float) -> float:
        return above(t - mu) - math.exp(epsilon) * above(t)

    best = epsilon / mu + mu / 2  # where the two densities differ by e^epsilon
    assert told(best + where) <= leaked(epsilon, mu) + 1e-12
    assert told(best) == pytest.approx(leaked(epsilon, mu), rel=1e-6, abs=1e-12)


@given(
    vectors=st.lists(st.lists(st.floats(-1, 1), min_size=6, max_size=6), min_size=2, max_size=2),
    epsilon=st.floats(0, 5),
    noise=st.floats(0.3, 5),
    replies=st.integers(1, 2),
)
def test_no_set_of_signs_tells_more(vectors: list[list[float]], epsilon: float, noise: float, replies: int) -> None:
    """The six coordinates are those of one reply, or of two replies of three."""
    chances = []
    for vector in vectors:
        x = np.array(vector).reshape(replies, -1)
        x = x / np.maximum(1, np.linalg.norm(x, axis=1, keepdims=True))  # clipped to 1
        chances.append([above(-entry / noise) for entry in x.ravel()])
    told = 0.0
    for signs in itertools.product([False, True], repeat=6):  # the worst set holds all that are likelier by e^epsilon
        p, q = (math.prod(c if up else 1 - c for c, up in zip(one, signs, strict=True)) for one in chances)
        told += max(0.0, p - math.exp(epsilon) * q)
    assert told <= leaked(epsilon, 2 * math.sqrt(replies) / noise) + 1e-12


def test_the_ends() -> None:
    assert privacy_spent(1.0, 0) == 0.0
    assert privacy_spent(1e7, 1) == 0.0  # delta alone covers it
    assert noise_for(math.inf, 3) == 0.0
    assert leaked(1.0, 0.0) == 0.0
    assert math.isfinite(privacy_spent(0.01, 1000))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((0.0, 1, 1e-5), "noise_multiplier must be positive and finite, got 0.0"),
        ((1.0, -1, 1e-5), "replies must be at least 0, got -1"),
        ((1.0, 1, 0.0), r"delta must be in \(0, 1\), got 0.0"),
    ],
)
def test_what_is_refused(arguments: tuple[float, int, float], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        privacy_spent(*arguments)


def test_a_budget_of_nothing_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="epsilon must be positive, got 0"):
        noise_for(0, 1)
    with pytest.raises(ConfigurationError, match="replies must be at least 1, got 0"):
        noise_for(1, 0)

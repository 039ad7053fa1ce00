"""How far a replica lags, and where that is attained."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.theory.lag import lag_factor, memoryless_floor, replica_lag


@pytest.mark.parametrize("delta", [1e-6, 0.1, 2 / math.pi, 0.9, 1.0])
def test_the_lag_is_attained_and_tends_to_its_bound(delta: float) -> None:
    s, lag = math.sqrt(1 - delta), 0.7
    for _ in range(40):
        lag = s * (lag + 2.0)  # C(z) = (1 - s) z, equal steps along the lag
    assert replica_lag(delta, 2.0, initial=0.7, rounds=40) == pytest.approx(lag)
    assert replica_lag(delta, 2.0, initial=0.7, rounds=0) == 0.7
    assert (
        replica_lag(delta, 2.0, rounds=10**9) == pytest.approx(replica_lag(delta, 2.0)) == pytest.approx(2 * lag_factor(delta))
    )


def test_steps_behind_of_one_bit_and_of_little() -> None:
    assert lag_factor(1.0) == 0.0
    assert lag_factor(2 / math.pi) == pytest.approx(1.517, abs=1e-3)  # signs of a Gaussian vector: a step and a half
    assert lag_factor(1e-12) == pytest.approx(2e12, rel=1e-5)


@pytest.mark.parametrize(("delta", "scale"), [(0.2, 3.0), (0.9, 0.1)])
def test_the_floor_without_memory_is_attained(delta: float, scale: float) -> None:
    minimum = 1.5
    still = minimum / (1 - math.sqrt(1 - delta))  # where Q(w) is the minimum
    assert memoryless_floor(delta, scale, still) == pytest.approx((scale * (still - minimum)) ** 2)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: lag_factor(0.0), r"delta must be in \(0, 1\], got 0.0"),
        (lambda: replica_lag(0.5, -1.0), r"step must be at least 0, got -1.0"),
        (lambda: replica_lag(0.5, 1.0, initial=-1.0), r"initial must be at least 0, got -1.0"),
        (lambda: replica_lag(0.5, 1.0, rounds=-1), r"rounds must be at least 0, got -1"),
        (lambda: memoryless_floor(0.5, 1.0, 1.0, kappa=1.0), r"kappa must be in \[0, 1\), got 1.0"),
    ],
)
def test_bad_values_are_named(call: Callable[[], float], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        call()

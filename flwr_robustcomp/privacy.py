"""The privacy accountant of `LocalPrivacy`."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from flwr_robustcomp.errors import require

_STEPS = 200
"""The maximum number of bisection steps, more than double precision needs."""


def privacy_spent(noise_multiplier: float, replies: int, delta: float = 1e-5) -> float:
    """Return the total differential privacy epsilon that a node spends on its noisy replies.

    Parameters
    ----------
    noise_multiplier : float
        Standard deviation of the noise in each coordinate, as a multiple of the clipping norm; positive.
    replies : int
        The number of replies over the node's lifetime, at least 0. Only rounds that sampled this node count. Sampling gives no
        amplification, because the server knows which nodes it asks.
    delta : float
        In (0, 1).

    Returns
    -------
    float
        The smallest epsilon, rounded up in its last digits, for which any two data sets of the node, however different, give
        replies with P[S] <= e^epsilon P'[S] + delta for every set S of replies.

    Notes
    -----
    Two updates of norm at most C are up to 2 C apart, so one reply is a Gaussian mechanism of sensitivity 2 C. T adaptively
    chosen replies compose to one Gaussian mechanism with mu = 2 sqrt(T) / noise_multiplier (Dong, Roth and Su 2022, Corollary
    3.3), whose delta is known exactly (`leaked`). Renyi accounting never gives a smaller epsilon.

    Examples
    --------
    >>> from flwr_robustcomp.theory import noise_for, privacy_spent
    >>> round(privacy_spent(noise_multiplier=10.0, replies=20), 2)
    3.85
    >>> round(noise_for(epsilon=3.85, replies=20), 1)
    10.0
    """
    require(0 < noise_multiplier < math.inf, "noise_multiplier", noise_multiplier, "positive and finite")
    require(replies >= 0, "replies", replies, "at least 0")
    _check_delta(delta)
    mu = 2 * math.sqrt(replies) / noise_multiplier
    if leaked(0.0, mu) <= delta:
        return 0.0
    # The tail of the privacy loss, normal with mean mu^2 / 2 and deviation mu, is at most exp(-t^2 / 2).
    most = mu**2 / 2 + mu * math.sqrt(-2 * math.log(delta))
    return _border(lambda epsilon: leaked(epsilon, mu) > delta, 0.0, most)[1]


def noise_for(epsilon: float, replies: int, delta: float = 1e-5) -> float:
    """Return the noise multiplier at which a node's replies cost ``epsilon`` in total; the inverse of `privacy_spent`.

    ``epsilon`` must be positive, and infinity gives 0. ``replies`` must be at least 1.
    """
    require(epsilon > 0, "epsilon", epsilon, "positive")
    require(replies >= 1, "replies", replies, "at least 1")
    _check_delta(delta)
    if epsilon == math.inf:
        return 0.0
    most = 1.0
    while leaked(epsilon, most) <= delta:
        most *= 2
    mu = _border(lambda mu: leaked(epsilon, mu) <= delta, 0.0, most)[0]
    return 2 * math.sqrt(replies) / mu


def leaked(epsilon: float, mu: float) -> float:
    """Return the smallest delta for which a Gaussian mechanism is (epsilon, delta)-differentially private.

    ``mu`` is the sensitivity divided by the noise's standard deviation. Both arguments are at least 0.

    Notes
    -----
    delta = Phi(-a) - e^epsilon Phi(-b), where Phi is the normal CDF, a = epsilon / mu - mu / 2 and b = a + mu (Balle and Wang
    2018, Theorem 8). To avoid overflow, the second term is computed as exp(-a^2 / 2) erfcx(b / sqrt(2)) / 2.
    """
    if mu == 0:
        return 0.0
    a, b = epsilon / mu - mu / 2, epsilon / mu + mu / 2
    scaled = float(torch.special.erfcx(torch.tensor(b / math.sqrt(2), dtype=torch.float64, device="cpu")))
    return max(0.0, (math.erfc(a / math.sqrt(2)) - math.exp(-(a**2) / 2) * scaled) / 2)


def _border(low_side: Callable[[float], bool], low: float, high: float) -> tuple[float, float]:
    """Bisect for the point at which the monotone predicate ``low_side`` turns false; return the two floats around it."""
    for _ in range(_STEPS):
        middle = (low + high) / 2
        if not low < middle < high:
            break
        low, high = (middle, high) if low_side(middle) else (low, middle)
    return low, high


def _check_delta(delta: float) -> None:
    require(0 < delta < 1, "delta", delta, "in (0, 1)")

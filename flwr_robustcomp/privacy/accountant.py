"""The privacy accountant of `LocalPrivacy`."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from flwr_robustcomp.errors import require

__all__ = ["leaked", "noise_for", "privacy_spent"]

_STEPS = 200
"""Of a bisection: more than doubles have bits between the ends."""


def privacy_spent(noise_multiplier: float, replies: int, delta: float = 1e-5) -> float:
    """Return the epsilon of all replies of a node together.

    Parameters
    ----------
    noise_multiplier : float
        Standard deviation of the noise in each coordinate, as a multiple of the clipping norm; positive.
    replies : int
        How many times the node replies in its life, from 0. Where rounds sample nodes, only the rounds that asked this one
        count. Nothing is taken off for the sampling: the server knows whom it asks.
    delta : float
        In (0, 1).

    Returns
    -------
    float
        The smallest epsilon, rounded up in its last digits, for which any two data sets of the node, however different, give
        replies with P[S] <= e^epsilon P'[S] + delta for every set S of replies.

    Notes
    -----
    Two updates of length C at most are up to 2 C apart. So one reply is a Gaussian mechanism of sensitivity 2 C, and T of
    them, each free to depend on those before, are together as private as one with mu = 2 sqrt(T) / noise_multiplier (Dong, Roth
    and Su 2022, Corollary 3.3). Its delta is known exactly: see `leaked`. Adding rounds up in Renyi divergence gives more than
    this epsilon, never less.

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
    """Return the noise multiplier with which all replies of a node together cost epsilon; the inverse of `privacy_spent`.

    Parameters
    ----------
    epsilon : float
        Positive; 0 is returned for an infinite one.
    replies, delta
        As for `privacy_spent`, with at least one reply.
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

    Parameters
    ----------
    epsilon : float
        At least 0.
    mu : float
        Sensitivity / standard deviation of the noise, at least 0.

    Notes
    -----
    Phi(-a) - e^epsilon Phi(-b) with a, b = epsilon / mu -+ mu / 2 (Balle and Wang 2018, Theorem 8). b^2 - a^2 = 2 epsilon, so
    the second term is exp(-a^2 / 2) times Phi(-b) exp(b^2 / 2), and nothing overflows.
    """
    if mu == 0:
        return 0.0
    a, b = epsilon / mu - mu / 2, epsilon / mu + mu / 2
    scaled = float(torch.special.erfcx(torch.tensor(b / math.sqrt(2), dtype=torch.float64)))
    return max(0.0, (math.erfc(a / math.sqrt(2)) - math.exp(-(a**2) / 2) * scaled) / 2)


def _border(low_side: Callable[[float], bool], low: float, high: float) -> tuple[float, float]:
    """Return neighbours between which a property that holds up to some point ends."""
    for _ in range(_STEPS):
        middle = (low + high) / 2
        if not low < middle < high:
            break
        low, high = (middle, high) if low_side(middle) else (low, middle)
    return low, high


def _check_delta(delta: float) -> None:
    require(0 < delta < 1, "delta", delta, "in (0, 1)")

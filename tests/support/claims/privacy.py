"""Two nodes that a reader has to tell apart by all of their replies, against what the replies are said to cost."""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.theory import privacy_spent
from tests.support.claims.adversarial import share_of


def tells_apart(rng: np.random.Generator) -> float:
    """`privacy_spent`: P[S] - e^epsilon P'[S] over delta, for updates as far apart as clipping lets them be."""
    noise, replies = 10.0 ** rng.uniform(0, 2), int(10.0 ** rng.uniform(0, 2))
    delta = 10.0 ** rng.uniform(-8, -1)
    epsilon = privacy_spent(noise, replies, delta)
    # The best that is left of T replies is their sum along the difference: normal, with means so many deviations apart.
    apart = 2 * math.sqrt(replies) / noise
    border = epsilon / apart + apart / 2 + rng.choice([0.0, 0.1, 1.0]) * rng.standard_normal()
    return share_of(_above(border - apart) - math.exp(epsilon) * _above(border), delta)


def _above(x: float) -> float:
    """Return the chance of a normal number above x."""
    return math.erfc(x / math.sqrt(2)) / 2

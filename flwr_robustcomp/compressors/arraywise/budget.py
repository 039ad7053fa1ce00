"""The budget for noise, which says how far an array may be folded.

Folding a step x of an array k times adds noise of variance (k - 1) x^2 to each weight, and training removes little of it. So
the noise of all rounds together must stay small beside the weights themselves. A pretrained layer takes steps that are tiny
beside its weights, and folds far. A new head is made of its own steps, and hardly folds.
"""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.compressors.coding.masks import Floats, Integers

__all__ = ["affordable_folds", "next_folds", "sampled_places", "spread"]

_NOISE = 0.2
_HEAD_START = 8
"""Round t may add noise of variance (`_NOISE` spread)^2 / (t + `_HEAD_START`).

The total grows with the logarithm of the rounds. So the server need not know their number, and a run that is extended has the
curve of one that was planned longer.
"""

_SLACK = 1.5
"""Folds fall only once they are so many times too high, so that chance does not move them back and forth."""

_SAMPLE = 2048

_STRIDE = 2_654_435_761
"""The distance between sampled weights, modulo an array's size. It is prime, so that they do not align with the rows."""

_DECILE_RANGE = 2.563
"""The distance from the first to the last decile of a standard normal distribution."""


def sampled_places(size: int) -> Integers:
    """Return the flat indices of the weights that stand for an array."""
    return np.arange(_SAMPLE, dtype=np.int64) * _STRIDE % size


def spread(weights: Floats) -> float:
    """Estimate the weights' standard deviation from their deciles. A common offset or a huge row is no room for noise."""
    low, high = np.quantile(np.nan_to_num(weights, posinf=0, neginf=0), [0.1, 0.9])
    return float(high - low) / _DECILE_RANGE


def affordable_folds(weight_spread: float, step: float, round_: int) -> float:
    """Return the folds whose noise uses up a round's budget. ``step`` is the root mean square by which the weights move.

    Nothing is known of an array that has not moved, so it does not fold.
    """
    if not step > 0:
        return 1.0
    room = _NOISE * weight_spread / step
    return 1 + room * room / (round_ + _HEAD_START)


def next_folds(folds: int, affordable: float, most: int, round_: int) -> int:
    """Return an array's folds in a round, given its last ones. They are a power of two, or ``most``.

    Rounds with other folds cannot be compared. So folds rise only in even rounds, and the next round tests them.
    """
    if affordable >= most:
        level = most
    else:
        level = 1 << int(math.log2(affordable))
    if level > folds and round_ % 2 == 0:
        return level
    if folds > _SLACK * affordable:
        return level
    return folds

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

_NOISE = 0.4
"""The budgets of all rounds add up to this share of the weights' spread. A step that grows can exceed its round's."""

_HEAD_START = 4
"""After round t, the share sqrt((1 + h) / (t + h)) of that variance is left, where h is this number.

So the server need not know how many rounds will come, and a run that is extended has the curve of one that was planned longer.
"""

_REPEATED_NOISE = 0.05
"""The same limit for k times the part of a step that repeats the last one.

Its noise builds up to about that size before later signs cancel it. The limit is far lower, because heads and vocabularies
move steadily, and lose quality at far less noise than hidden layers. Twice this limit costs DistilGPT2 another 2.5 % of its
fall in loss.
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


def affordable_folds(weight_spread: float, step: float, repeated: float, round_: int) -> float:
    """Return the most folds within the budget of a round from the second on.

    ``step`` is the root mean square by which the weights move, and ``repeated`` that of the part that repeats. Nothing is
    known of an array that has not moved, so it does not fold.
    """
    if not step > 0:
        return 1.0
    room = _NOISE * weight_spread / step
    folds = 1 + room * room * (_share_left(round_ - 1) - _share_left(round_))
    if repeated > 0:
        folds = min(folds, _REPEATED_NOISE * weight_spread / repeated)
    return max(1.0, folds)


def _share_left(round_: int) -> float:
    return math.sqrt((1 + _HEAD_START) / (round_ + _HEAD_START))


def next_folds(folds: int, affordable: float, most: int, *, tested: bool) -> int:
    """Return an array's next folds, given its last ones. They are a power of two, or ``most``.

    Rounds with other folds cannot be compared. So folds rise further only after a second round has ``tested`` them.
    """
    if affordable >= most:
        level = most
    else:
        level = 1 << int(math.log2(affordable))
    if level > folds and (tested or folds == 1):
        return level
    if folds > _SLACK * affordable:
        return level
    return folds

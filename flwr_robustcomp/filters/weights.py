"""Filtering with unequal weights: a trim budget in weight, and the update length that a node's size explains."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

__all__ = ["MOST_SHARE", "Weights", "capped", "counted_shares", "explained_lengths", "relative_sizes", "weight_budget"]

_Floats = npt.NDArray[np.float64]
_Indices = npt.NDArray[np.intp]

MOST_SHARE = 0.45
"""The most that any t nodes hold of a sum that is `capped`, unless that would take a cap below the median."""

_ROUNDING = 1e-9
_EXPONENTS = np.linspace(0, 1, 101)
_HONEST_SPREAD = 0.4
"""Of log lengths: an update 1.5 times off the fit begins to count as an outlier."""

_NEARLY_EVEN = 1.25
"""The largest ratio of a size to the mean in a split that counts as even."""

_WIDEST = 2.0**20
"""The largest ratio of a size to the median that explains length; it keeps products of rescaled updates finite."""


@dataclass(frozen=True)
class Weights:
    """The weights of m vectors, and how much weight filters may still drop.

    Attributes
    ----------
    shares : numpy.ndarray, shape (m,), float64
        Of the round's total weight.
    trusted : numpy.ndarray, shape (m,), bool
        The vectors that are known to be honest.
    budget : float
        The share of the round's total weight that may be Byzantine, less what has been dropped. Infinite where the weights
        are only claimed: filters then count vectors, however heavy.
    """

    shares: _Floats
    trusted: npt.NDArray[np.bool_]
    budget: float

    @property
    def by_count(self) -> bool:
        """Whether a trim counts vectors, and not their weight."""
        return self.budget == np.inf

    def subset(self, kept: _Indices) -> Weights:
        """Return the weights of some vectors; the others are charged to the budget."""
        return Weights(self.shares[kept], self.trusted[kept], self.budget - float(np.delete(self.shares, kept).sum()))

    def may_drop(self, indices: list[int]) -> bool:
        """Return whether these vectors can all be Byzantine."""
        return not self.trusted[indices].any() and bool(self.shares[indices].sum() <= self.budget * (1 + _ROUNDING))

    def longest_suspects(self, norms: _Floats) -> int:
        """Return how many of the longest vectors to pass over, so that an honest one is at least as long as the next.

        With the next one they hold more untrusted weight than the budget, or are at least half of all.
        """
        held = np.cumsum(np.where(self.trusted, 0.0, self.shares)[np.argsort(-norms, kind="stable")])
        return min(int((held <= self.budget * (1 + _ROUNDING)).sum()), (norms.size - 1) // 2)

    def average(self, rows: _Floats) -> tuple[_Floats, _Floats]:
        """Return the weighted mean of what filters left, given their coefficients of shape (k, m).

        Returns
        -------
        coefficients : numpy.ndarray, shape (1, m)
            Of the vectors in that mean.
        survived : numpy.ndarray, shape (m,)
            The share of each vector that counts: 0 if dropped, below 1 if clipped, 1 if trusted.
        """
        survived = np.where(self.trusted, 1.0, counted_shares(rows))
        return (survived * self.shares / (self.shares[survived > 0].sum() or 1.0))[None, :], survived


def capped(values: _Floats, trim: int, exempt: npt.NDArray[np.bool_]) -> _Floats:
    """Return m values under the highest cap at which no ``trim`` of them hold over `MOST_SHARE` of the sum.

    The cap is at least the median, or else a few tiny values could pull all others down. The ``exempt`` values count into the
    sum as they are.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.weights import capped
    >>> capped(np.array([100.0, 4.0, 4.0, 3.0]), 1, np.zeros(4, bool)).round(2)
    array([9., 4., 4., 3.])
    """
    ordered = np.append(0.0, np.sort(values[~exempt]))
    places, sums = np.arange(ordered.size), np.cumsum(ordered)
    # With each value as the cap: the sum of all, and that without the trim largest. Between the values both are linear.
    total, rest = (
        sums[np.minimum(places, n)] + np.maximum(n - places, 0) * ordered for n in np.maximum(0, places[-1] - [0, trim])
    )
    excess = total - rest - MOST_SHARE * (total + values[exempt].sum())
    last = np.flatnonzero(excess <= 0)[-1]
    cap = float(np.interp(0, excess[last : last + 2], ordered[last : last + 2]))
    cap = max(cap, np.sort(values)[(values.size - 1) // 2])
    return np.where(exempt, values, np.minimum(values, cap))


def weight_budget(fraction: float, sizes: Iterable[float]) -> float:
    """Return the share of a federation's weight that a trim of this fraction of its nodes stands for.

    In a nearly even split it covers the largest nodes too. Otherwise one example above the mean would exempt one node of five
    from all filters.
    """
    positive = [size for size in sizes if size]
    excess = max(positive) * len(positive) / sum(positive) if positive else 1.0
    return fraction * excess if excess <= _NEARLY_EVEN and fraction * excess < 0.5 else fraction


def counted_shares(rows: _Floats) -> _Floats:
    """Return how much each of m vectors counts in the mean of k combinations, shape (k, m); 1 if all used ones count alike."""
    sums = rows.sum(axis=0)
    return np.asarray(sums * (np.count_nonzero(sums) / max(1, len(rows))))


def relative_sizes(sizes: _Floats) -> _Floats:
    """Return positive sizes, shape (m,), as multiples of their lower median."""
    median = np.sort(sizes)[(sizes.size - 1) // 2]
    with np.errstate(over="ignore"):
        return np.asarray(np.clip(sizes / median, 1 / _WIDEST, _WIDEST))


def explained_lengths(norms: _Floats, sizes: _Floats) -> _Floats:
    """Return how many times as long as a median-sized node's each update is expected to be, shape (m,).

    That is size^p. The exponent depends on how clients train, and changes during a run: near 1 for local epochs of steps
    that agree, 1/2 for steps that are mostly noise, and 0 where all nodes take the same number of steps. So it is fitted in
    each round, within [0, 1], to bring the log lengths closest to their median. Welsch's loss is bounded, so an outlier has
    no pull on the fit, however large its node is.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.weights import explained_lengths
    >>> explained_lengths(np.array([1.0, 1.0, 90.0, 1.0, 5.0]), np.array([100.0, 100, 100, 100, 2500])).round(2)
    array([1., 1., 1., 1., 5.])
    """
    relative = relative_sizes(sizes)
    moving = norms > 0
    if not moving.any():
        return np.ones_like(norms)
    lengths = np.log(norms[moving]) - np.outer(_EXPONENTS, np.log(relative[moving]))  # (exponents, nodes)
    residuals = (lengths - np.median(lengths, axis=1, keepdims=True)) / _HONEST_SPREAD
    return np.asarray(relative ** _EXPONENTS[np.exp(-np.square(residuals)).sum(axis=1).argmax()])

"""Filtering with unequal weights: weight caps, limits on the weight dropped, and update norms expected from data set sizes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

__all__ = ["MOST_SHARE", "Weights", "capped", "counted_shares", "explained_lengths", "relative_sizes", "weight_budget"]

_Floats = npt.NDArray[np.float64]
_Indices = npt.NDArray[np.intp]

MOST_SHARE = 0.45
"""Node weights are capped so that Byzantine nodes hold at most this fraction of the total; the cap is at least the median."""

_ROUNDING = 1e-9
_EXPONENTS = np.linspace(0, 1, 101)
_HONEST_SPREAD = 0.4
"""How far an honest update's log norm may deviate from the value predicted by its node's data set size.

It is the scale of the robust (Welsch) loss in that fit: a norm about 1.5 times too large or small counts as an outlier.
"""

_NEARLY_EVEN = 1.25
"""The nodes' data set sizes count as nearly equal if the largest is at most this multiple of the mean."""

_WIDEST = 2.0**20
"""Data set sizes are clamped to within this factor of the median, which keeps products of rescaled updates finite."""


@dataclass(frozen=True)
class Weights:
    """The weights of m vectors, and how much weight filters may still drop.

    Attributes
    ----------
    shares : numpy.ndarray, shape (m,), float64
        Each vector's fraction of the round's total weight.
    trusted : numpy.ndarray, shape (m,), bool
        The vectors that are known to be honest.
    budget : float
        The fraction of the round's total weight that may be Byzantine, minus the weight already dropped. Infinite if the
        weights are self-reported: filters then count vectors instead.
    """

    shares: _Floats
    trusted: npt.NDArray[np.bool_]
    budget: float

    @property
    def by_count(self) -> bool:
        """Whether filters are limited by how many vectors they drop, instead of by how much weight."""
        return self.budget == np.inf

    def subset(self, kept: _Indices) -> Weights:
        """Return the weights of the vectors ``kept``, and deduct the others from the total weight that filters may drop."""
        return Weights(self.shares[kept], self.trusted[kept], self.budget - float(np.delete(self.shares, kept).sum()))

    def may_drop(self, indices: list[int]) -> bool:
        """Whether these vectors may all be dropped: none is trusted, and they weigh no more than filters may still drop."""
        return not self.trusted[indices].any() and bool(self.shares[indices].sum() <= self.budget * (1 + _ROUNDING))

    def droppable(self, suspects: list[int]) -> list[int]:
        """Go through the suspects in order, and return those that may be dropped together with the earlier ones."""
        dropped, room = [], self.budget * (1 + _ROUNDING)
        for index in suspects:
            if not self.trusted[index] and self.shares[index] <= room:
                dropped.append(index)
                room -= self.shares[index]
        return dropped

    @property
    def undroppable(self) -> npt.NDArray[np.bool_]:
        """A mask of the vectors that may not be dropped even alone."""
        return self.trusted | (self.shares > self.budget * (1 + _ROUNDING))

    def longest_suspects(self, norms: _Floats) -> int:
        """Return the largest n such that the n longest vectors together fit in ``budget``, the weight that may be Byzantine.

        Trusted vectors add no weight, and n <= (m - 1) // 2. The (n + 1)-th largest norm is at most the largest honest norm.
        """
        held = np.cumsum(np.where(self.trusted, 0.0, self.shares)[np.argsort(-norms, kind="stable")])
        return min(int((held <= self.budget * (1 + _ROUNDING)).sum()), (norms.size - 1) // 2)

    def average(self, rows: _Floats) -> tuple[_Floats, _Floats]:
        """Turn the filters' output coefficients ``rows``, shape (k, m), into a mean that respects the vectors' weights.

        Returns
        -------
        coefficients : numpy.ndarray, shape (1, m)
            Each input vector's coefficient in that mean.
        survived : numpy.ndarray, shape (m,)
            The share of each vector that counts: 0 if dropped, below 1 if clipped, 1 if trusted.
        """
        survived = np.where(self.trusted, 1.0, counted_shares(rows))
        return (survived * self.shares / (self.shares[survived > 0].sum() or 1.0))[None, :], survived


def capped(values: _Floats, trim: int, exempt: npt.NDArray[np.bool_]) -> _Floats:
    """Cap node weights just enough that no ``trim`` of them together hold over 45 % (`MOST_SHARE`) of the total.

    The cap is at least the median, so a few tiny values cannot pull the others down. ``exempt`` values count in the sum
    uncapped.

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
    """Return the share of the total weight that filters may drop, if ``fraction`` of the nodes may be Byzantine.

    That is ``fraction``, raised to cover the largest nodes if the data set ``sizes`` are nearly equal. Without that, among five
    nodes, one example above the mean would make a node too heavy for any filter to drop.
    """
    positive = [size for size in sizes if size]
    excess = max(positive) * len(positive) / sum(positive) if positive else 1.0
    return fraction * excess if excess <= _NEARLY_EVEN and fraction * excess < 0.5 else fraction


def counted_shares(rows: _Floats) -> _Floats:
    """Return the fraction kept of each of m inputs (0 if dropped, 1 if whole), from filter coefficients ``rows`` (k, m)."""
    sums = rows.sum(axis=0)
    return np.asarray(sums * (np.count_nonzero(sums) / max(1, len(rows))))


def relative_sizes(sizes: _Floats, among: npt.NDArray[np.bool_] | None = None) -> _Floats:
    """Return positive sizes, shape (m,), as multiples of the lower median of all, or of those in the mask ``among``."""
    median = np.quantile(sizes if among is None else sizes[among], 0.5, method="lower")
    with np.errstate(over="ignore"):
        return np.asarray(np.clip(sizes / median, 1 / _WIDEST, _WIDEST))


def explained_lengths(norms: _Floats, sizes: _Floats) -> _Floats:
    """Return each update's expected norm given its node's data set size, relative to a median-sized node; shape (m,).

    Norms are assumed proportional to size^p. p is near 1 for local epochs of aligned steps, 1/2 for noisy steps, and 0 if all
    nodes take the same number of steps. It changes during a run, so each round fits the p in [0, 1] that makes norm / size^p
    most alike across nodes. The fit uses the bounded Welsch loss on logs, so an outlier cannot pull it, however large its node.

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

"""The limits within which a weighted mean of the nodes' metrics is reported as it is.

With t Byzantine nodes, the *inner range* from the (t + 1)-th smallest value to the (t + 1)-th largest lies within the honest
range. A mean stands if it is in that range, or near the mean that ordinary counts and plausible values would give. Otherwise
the values are clipped to the inner range, and the counts to the (t + 1)-th largest.

A large honest site and a Byzantine node that claims its size look alike. So "near" is as far as such a site could take the
mean: it grows with the width of the inner range, and shrinks with the number of nodes in it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from flwr_robustcomp._internal.metric_names import is_loss, sign_of

__all__ = ["Limits", "Reports", "limits_of"]

Floats = NDArray[np.float64]

_WIDTHS = 2.0
"""The margin around the plausible mean, in widths of the inner range."""

_DOUBT = 2.0
"""With k nodes in the inner range, the margin also covers this number over k^2 of the way to the last plausible value."""

_FACTOR = 10.0
"""A value is plausible up to this multiple of the inner range's magnitude."""

_LARGEST_SITE = 1000.0
"""There is no margin if a node claims more than this multiple of its ordinary count."""

_SPLIT = 2.0
"""A count is ordinary up to this multiple of what the roster suggests, since sites hold out different shares of their data."""

_TOTAL = re.compile(r"(time|duration|elapsed|seconds|(?<![a-z])(secs?|ms|sum|total|count|num|correct|steps|bytes))(?![a-z])")


@dataclass(frozen=True)
class Reports:
    """The values of one metric from m nodes. ``sizes`` are those that a roster declares, or None."""

    name: str
    values: Floats  # (m, entries)
    counts: Floats  # (m,), not negative
    trusted: NDArray[np.bool_]  # (m,)
    sizes: Floats | None = None  # (m,), positive
    are_integers: bool = False  # in most reports

    @property
    def is_total(self) -> bool:
        """Whether the metric may grow with a node's number of examples, as a tally or a duration does."""
        return sign_of(self.name) is None and (self.are_integers or _TOTAL.search(self.name.lower()) is not None)


@dataclass(frozen=True)
class Limits:
    """A mean stands from ``low`` to ``high``, and is otherwise replaced by the ``bounded`` one. Each has shape (entries,)."""

    low: Floats
    high: Floats
    bounded: Floats


def limits_of(reports: Reports, attackers: int) -> Limits:
    """Return the limits of the reports' weighted mean. More than 2 ``attackers`` nodes must have a positive count."""
    values, counts, trusted = reports.values, reports.counts, reports.trusted
    ranked = np.sort(values[counts > 0], axis=0)
    inner = np.concatenate([ranked[attackers : len(ranked) - attackers], values[trusted & (counts > 0)]])
    lowest = inner.min(axis=0)
    highest = inner.max(axis=0)
    ordinary = _ordinary_counts(reports, attackers)
    weights = np.minimum(counts, ordinary)
    weights = weights / weights.sum()
    bounded = weights @ np.clip(values, lowest, highest)

    excess = float(np.max(counts / ordinary))
    if excess > _LARGEST_SITE:
        return Limits(lowest, highest, bounded)
    floor, ceiling = _plausible_range(reports.name, lowest, highest)
    if reports.is_total:
        ceiling = max(ceiling * max(excess, 1), float(np.minimum(counts, ordinary).max()) * excess)
        return Limits(np.full_like(lowest, -ceiling), np.full_like(highest, ceiling), bounded)

    plausible = weights @ np.clip(values, floor, ceiling)
    doubt = 0.0  # a roster says which sites are large
    if reports.sizes is None:
        doubt = min(1.0, _DOUBT / (len(ranked) - 2 * attackers) ** 2)
    margin = _WIDTHS * (highest - lowest)
    low = plausible - margin - doubt * (plausible - floor)
    high = plausible + margin + doubt * (ceiling - plausible)
    if is_loss(reports.name) and floor == 0:
        low = np.maximum(low, 0)
    return Limits(np.minimum(low, lowest), np.maximum(high, highest), bounded)


def _ordinary_counts(reports: Reports, attackers: int) -> Floats:
    """Return the count up to which the others vouch for each node: the (t + 1)-th largest, in proportion to declared sizes."""
    counts = reports.counts
    if reports.sizes is None:
        ordinary = np.full_like(counts, np.sort(counts)[-1 - attackers])
    else:
        ordinary = _SPLIT * reports.sizes * np.sort(counts / reports.sizes)[-1 - attackers]
    return np.where(reports.trusted, np.maximum(counts, ordinary), ordinary)


def _plausible_range(name: str, lowest: Floats, highest: Floats) -> tuple[float, float]:
    """Return the least and the greatest value that one honest node may have. All entries of a list share them."""
    magnitude = float(np.max(np.maximum(-lowest, highest), initial=0))
    is_signed = sign_of(name) is None or bool((lowest < 0).any())
    if is_loss(name):
        ceiling = _FACTOR * magnitude
    elif is_signed or magnitude > 100:
        ceiling = max(1.0, _FACTOR * magnitude)  # a share may be zero on all but one node
    elif magnitude > 1:
        ceiling = 100.0  # a score in percent
    else:
        ceiling = 1.0
    return (-ceiling if is_signed else 0.0), ceiling

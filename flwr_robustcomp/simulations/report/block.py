"""Blocks of the report: chart panels that share a legend, with a table of the same data."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from flwr_robustcomp.observers.charts.series import Points, Series
from flwr_robustcomp.observers.charts.specs import Panel
from flwr_robustcomp.simulations.report.tables import Table

__all__ = ["Block", "band", "thinned"]

P = TypeVar("P", bound=Panel, covariant=True)

_POINTS = 80
"""The most points drawn per line; more would be invisible and enlarge the page."""


@dataclass(frozen=True)
class Block(Generic[P]):
    """Chart panels of one kind, drawn side by side, and a table as their text alternative.

    Attributes
    ----------
    compressor : str or None
        The compressor of the plotted runs; None if they use several.
    sides : sequence of str
        If the panels come in pairs, the headings of the left and the right one.
    """

    title: str
    charts: Sequence[P]
    table: Table
    compressor: str | None = None
    sides: Sequence[str] = ()

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The label of every line with its style index (which selects colour and dashes), sorted by that index."""
        return sorted({entry for chart in self.charts for entry in chart.legend}, key=lambda entry: entry[::-1])

    @property
    def marks(self) -> bool:
        """Whether the panels are scatter plots."""
        return any(isinstance(chart, Points) for chart in self.charts)


def thinned(count: int) -> list[int]:
    """Return at most `_POINTS` evenly spaced indices into ``count`` points, including both ends."""
    if count <= _POINTS:
        return list(range(count))
    return sorted({round(i * (count - 1) / (_POINTS - 1)) for i in range(_POINTS)})


def band(label: str, look: int, seeds: Iterable[Sequence[float | None]]) -> Series:
    """Return a chart line of the mean over seeds, with a min-max band. None and NaN values are ignored.

    Each of ``seeds`` holds one run's values by round, from round 1. ``look`` is the index of the line's colour and dashes.
    """
    known = [[float(v) for v in column if v is not None and not math.isnan(v)] for column in zip(*seeds, strict=False)]
    at = thinned(len(known))
    mid, low, high = ([of(known[i]) if known[i] else math.nan for i in at] for of in (statistics.fmean, min, max))
    return Series(label, look, [float(i + 1) for i in at], mid, low, high)

"""A block of the page: panels that share a legend, and the table that says the same in text."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from flwr_robustcomp.charts.series import Points, Series
from flwr_robustcomp.charts.specs import Panel
from flwr_robustcomp.simulations.report.tables import Table

__all__ = ["Block", "band", "thinned"]

P = TypeVar("P", bound=Panel, covariant=True)

_POINTS = 80
"""Points of a line: more would not show on a panel, and would make the page heavy."""


@dataclass(frozen=True)
class Block(Generic[P]):
    """Panels and their table.

    Attributes
    ----------
    title : str
        Names the block among its neighbours.
    charts : sequence of Panel
        Drawn side by side, all of one kind.
    table : Table
        Their text alternative.
    compressor : str or None
        The only one that it shows; None where it shows several.
    sides : sequence of str
        What charts at even and at odd places show, where they stand in pairs.
    """

    title: str
    charts: Sequence[P]
    table: Table
    compressor: str | None = None
    sides: Sequence[str] = ()

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The labels of all lines with their looks, in the order of the looks."""
        return sorted({entry for chart in self.charts for entry in chart.legend}, key=lambda entry: entry[1])

    @property
    def marks(self) -> bool:
        """Whether its panels show marks, and no lines."""
        return any(isinstance(chart, Points) for chart in self.charts)


def thinned(count: int) -> list[int]:
    """Return the positions to draw of a line of ``count`` points, evenly spaced, both ends included."""
    if count <= _POINTS:
        return list(range(count))
    return sorted({round(i * (count - 1) / (_POINTS - 1)) for i in range(_POINTS)})


def band(label: str, look: int, seeds: Iterable[Sequence[float | None]]) -> Series:
    """Return the mean and the range of each round from 1, over the seeds whose value is neither None nor NaN."""
    known = [[float(v) for v in column if v is not None and not math.isnan(v)] for column in zip(*seeds, strict=False)]
    at = thinned(len(known))
    mid, low, high = ([of(known[i]) if known[i] else math.nan for i in at] for of in (statistics.fmean, min, max))
    return Series(label, look, [float(i + 1) for i in at], mid, low, high)

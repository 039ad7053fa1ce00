"""Charts as data, with their axes: what `charts` turns into specifications."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

__all__ = ["Axis", "Chart", "Point", "Points", "Series", "axis_of", "norm_series", "number"]


@dataclass(frozen=True)
class Series:
    """A line with a band.

    Attributes
    ----------
    label : str
        Its name in the legend.
    look : int
        Which colour and which dashes; equal labels of one block look alike.
    x : sequence of float
        Ascending.
    mid, low, high : sequence of float
        The line and the edges of its band, as long as ``x``; a value that is not finite leaves a gap.
    """

    label: str
    look: int
    x: Sequence[float]
    mid: Sequence[float]
    low: Sequence[float] = ()
    high: Sequence[float] = ()


@dataclass(frozen=True)
class Axis:
    """One axis.

    Attributes
    ----------
    label : str
        What it measures, with its unit.
    low, high : float
        Its ends.
    log : bool
        Whether it is logarithmic; then low is positive.
    percent : bool
        Whether ticks are shown in percent.
    """

    label: str
    low: float
    high: float
    log: bool = False
    percent: bool = False

    def place(self, value: float) -> float:
        """Return where a value lies, from 0 at the low end to 1 at the high end; beyond it, at the end."""
        if self.log:
            if value <= self.low:
                return 0.0
            share = math.log(value / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return min(1.0, max(0.0, share))


@dataclass(frozen=True)
class Chart:
    """One panel.

    Attributes
    ----------
    name : str
        What its file is called.
    title : str
        Over it, and the accessible name's beginning.
    series : sequence of Series
        Its lines.
    x, y : Axis
        Its axes.
    """

    name: str
    title: str
    series: Sequence[Series]
    x: Axis
    y: Axis

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The labels of its lines with their looks."""
        return [(line.label, line.look) for line in self.series]

    @property
    def description(self) -> str:
        """The chart in words, for those who do not see it: what is drawn, and where each line ends."""
        ends = []
        for line in self.series:
            last = next((value for value in reversed(line.mid) if math.isfinite(value)), math.nan)
            text = "no value" if math.isnan(last) else f"{100 * last:.0f} %" if self.y.percent else f"{last:.2g}"
            ends.append(f"{line.label} ends at {text}")
        return f"{self.title}: {self.y.label} against {self.x.label}. {'; '.join(ends)}."

    @property
    def notes(self) -> list[str]:
        """What the chart cannot show: lines that stop, and values beyond the axis."""
        notes = []
        for line in self.series:
            finite = [x for x, value in zip(line.x, line.mid, strict=True) if math.isfinite(value)]
            if not finite:
                notes.append(f"{line.label} has no finite value.")
            elif finite[-1] < line.x[-1]:
                notes.append(f"{line.label} diverges after {self.x.label} {finite[-1]:.4g}.")
            if any(value < self.y.low for value in line.mid):
                notes.append(f"{line.label} falls below the axis, which ends at {self.y.low:.1g}.")
            if any(math.isfinite(value) and value > self.y.high for value in line.mid):
                notes.append(f"{line.label} rises above the axis, which ends at {self.y.high:.1g}.")
        return notes


@dataclass(frozen=True)
class Point:
    """One mark.

    Attributes
    ----------
    label : str
        Its name in the legend, which gives it its colour.
    group : str
        What gives it its shape.
    look : int
        Which colour.
    x, y : float
        Where it lies.
    text : str
        ``y`` as the tables show it.
    """

    label: str
    group: str
    look: int
    x: float
    y: float
    text: str


@dataclass(frozen=True)
class Points:
    """One panel of marks, of which those further left are cheaper.

    Attributes
    ----------
    name, title : str
        As of `Chart`.
    points : sequence of Point
        Its marks.
    x, y : Axis
        Its axes.
    higher_is_better : bool
        Whether larger values of ``y`` are.
    """

    name: str
    title: str
    points: Sequence[Point]
    x: Axis
    y: Axis
    higher_is_better: bool

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The labels of its marks with their looks."""
        return [*dict.fromkeys((point.label, point.look) for point in self.points)]

    @property
    def frontier(self) -> list[bool]:
        """For each mark whether no other is as good and cheaper, or as cheap and better."""
        sign = 1 if self.higher_is_better else -1
        places = [(point.x, -sign * point.y) for point in self.points]
        return [math.isfinite(b) and not any(c <= a and d <= b and (c, d) != (a, b) for c, d in places) for a, b in places]

    @property
    def description(self) -> str:
        """The panel in words: the marks that none beats in both."""
        best = [
            f"{point.label} with {point.group}, {point.text}"
            for point, on in zip(self.points, self.frontier, strict=True)
            if on
        ]
        return f"{self.title}: {self.y.label} against {self.x.label}. Best for their bytes: {'; '.join(best) or 'none'}."

    @property
    def notes(self) -> list[str]:
        """What has no place in the panel."""
        return [f"{point.label} with {point.group} diverged." for point in self.points if not math.isfinite(point.y)]


def axis_of(label: str, values: Iterable[float], *, log: bool = False, percent: bool = False) -> Axis:
    """Return an axis that holds all finite values, or 0 to 1 where there are none.

    A logarithmic axis holds the positive ones, and at most twelve decades below the largest. Shares begin at 0 and end at 1.
    """
    finite = [value for value in values if math.isfinite(value) and (value > 0 or not log)]
    if percent:
        return Axis(label, 0.0, 1.0, percent=True)
    if not finite:
        return Axis(label, 0.1 if log else 0.0, 1.0, log)
    low, high = min(finite), max(finite)
    if log:
        low = max(low, high * 1e-12)
        return Axis(label, low / 1.25, high * 1.25, True)
    if low == high:
        return Axis(label, min(0.0, low), high if high > 0 else 1.0)
    return Axis(label, 0.0 if 0 <= low < 0.5 * high else low, high)


def number(value: object) -> float:
    """Return a record's value as a point of a line; anything but a number leaves a gap."""
    return float(value) if isinstance(value, int | float) else math.nan


def norm_series(records: Sequence[Mapping[str, Any]], labels: Mapping[str, str], *, threshold_look: int) -> list[Series]:
    """Return the norms of each group in ``labels``, a median in a band from smallest to largest, and the threshold."""
    rounds, series = [float(record["round"]) for record in records], []
    for look, (group, label) in enumerate(labels.items()):
        bands = [record.get("norms", {}).get(group) or [None] * 3 for record in records]
        low, mid, high = ([number(band[i]) for band in bands] for i in range(3))
        if any(map(math.isfinite, mid)):
            series.append(Series(label, look, rounds, mid, low, high))
    threshold = [number(record.get("threshold")) for record in records]  # filters by direction have none
    return [*series, Series("threshold", threshold_look, rounds, threshold)] if any(map(math.isfinite, threshold)) else series

"""Line charts and scatter plots as plain data, which `specs` turns into Vega-Lite."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from flwr_robustcomp.observers.records.record import RoundRecord, measured

_GREY = 7
"""The style index of a grey, dotted line."""


@dataclass(frozen=True)
class Series:
    """A labelled line with an optional band.

    Attributes
    ----------
    look : int
        The style index, which selects colour and dashes. Lines with the same label in related charts share it.
    x : sequence of float
        The horizontal positions, ascending.
    mid, low, high : sequence of float
        The line and its band's edges, each as long as ``x``. NaN stands for no value and infinity for divergence; both leave
        a gap.
    """

    label: str
    look: int
    x: Sequence[float]
    mid: Sequence[float]
    low: Sequence[float] = ()
    high: Sequence[float] = ()


@dataclass(frozen=True)
class Axis:
    """A chart axis from ``low`` to ``high``. With ``log``, ``low`` must be positive; ``percent`` shows ticks in percent."""

    label: str
    low: float
    high: float
    log: bool = False
    percent: bool = False
    ticks: Sequence[tuple[float, str]] = ()  # the only places that have values, with their labels

    def place(self, value: float) -> float:
        """Return a value's relative position on the axis, clamped to [0, 1]."""
        if self.log:
            if value <= self.low:
                return 0.0
            share = math.log(value / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return min(1.0, max(0.0, share))


@dataclass(frozen=True)
class Chart:
    """A line chart. ``name`` is used for its exported file, and ``title`` heads both the chart and its alt text.

    ``marks`` are labelled vertical lines, by their place on the x axis.
    """

    name: str
    title: str
    series: Sequence[Series]
    x: Axis
    y: Axis
    marks: Sequence[tuple[float, str]] = ()

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The label of each line, with its style index, which selects colour and dashes."""
        return [(line.label, line.look) for line in self.series]

    @property
    def description(self) -> str:
        """The chart's alt text: its axes, and each line's last value."""
        ends = []
        for line in self.series:
            last = next((value for value in reversed(line.mid) if math.isfinite(value)), math.nan)
            text = "no value" if math.isnan(last) else f"{100 * last:.0f} %" if self.y.percent else f"{last:.2g}"
            ends.append(f"{line.label} ends at {text}")
        return f"{self.title}: {self.y.label} against {self.x.label}. {'; '.join(ends)}."

    @property
    def notes(self) -> list[str]:
        """Footnotes about lines that diverge or leave the axis's range."""
        notes = []
        for line in self.series:
            finite = [x for x, value in zip(line.x, line.mid, strict=True) if math.isfinite(value)]
            if not finite:
                notes.append(f"{line.label} has no finite value.")
            elif any(x > finite[-1] and math.isinf(value) for x, value in zip(line.x, line.mid, strict=True)):
                notes.append(f"{line.label} diverges after {self.x.label} {finite[-1]:.4g}.")
            if any(value < self.y.low for value in line.mid):
                notes.append(f"{line.label} falls below the axis, which ends at {self.y.low:.1g}.")
            if any(math.isfinite(value) and value > self.y.high for value in line.mid):
                notes.append(f"{line.label} rises above the axis, which ends at {self.y.high:.1g}.")
        return notes


@dataclass(frozen=True)
class Point:
    """One marker in a scatter plot.

    ``label`` is its legend entry, ``look`` selects its colour and ``group`` its shape. ``text`` is ``y`` formatted for display.
    """

    label: str
    group: str
    look: int
    x: float
    y: float
    text: str


@dataclass(frozen=True)
class Points:
    """A scatter plot of a metric (``y``) against a cost (``x``). ``name`` is used for its exported file."""

    name: str
    title: str
    points: Sequence[Point]
    x: Axis
    y: Axis
    higher_is_better: bool

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The distinct labels of the points, each with the index of its colour."""
        return [*dict.fromkeys((point.label, point.look) for point in self.points)]

    @property
    def frontier(self) -> list[bool]:
        """For each point, whether it lies on the Pareto frontier of cost and metric."""
        sign = 1 if self.higher_is_better else -1
        places = [(point.x, -sign * point.y) for point in self.points]
        return [math.isfinite(b) and not any(c <= a and d <= b and (c, d) != (a, b) for c, d in places) for a, b in places]

    @property
    def description(self) -> str:
        """The plot's alt text: its axes, and the points on the Pareto frontier."""
        best = [
            f"{point.label} with {point.group}, {point.text}"
            for point, on in zip(self.points, self.frontier, strict=True)
            if on
        ]
        return f"{self.title}: {self.y.label} against {self.x.label}. Best for their bytes: {'; '.join(best) or 'none'}."

    @property
    def notes(self) -> list[str]:
        """A footnote for each point that is not drawn because its run diverged."""
        return [f"{point.label} with {point.group} diverged." for point in self.points if not math.isfinite(point.y)]


def axis_of(label: str, values: Iterable[float], *, log: bool = False, percent: bool = False) -> Axis:
    """Return an axis that covers all finite values, or a default range up to 1 if there are none.

    A logarithmic axis covers the positive values, down to twelve decades below the largest. A percent axis spans 0 to 1.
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
    """Return a recorded value as a float; NaN, which leaves a gap in a line, if it is not a number."""
    return float(value) if isinstance(value, int | float) else math.nan


def or_diverged(value: float) -> float:
    """Return a measured value for a `Series`, in which one that is not finite is infinity."""
    return value if math.isfinite(value) else math.inf


def metric_series(label: str, look: int, records: Sequence[RoundRecord], metric: str) -> Series:
    """Return the line through the rounds that have measured a metric."""
    known = measured(records, metric)
    return Series(label, look, [record["round"] for record in known], [or_diverged(number(record[metric])) for record in known])


def abandoned_series(abandoned: Sequence[Sequence[RoundRecord]], metric: str) -> list[Series]:
    """Return a grey line of the metric for the rounds that each rollback has taken back."""
    labels = ["abandoned"] if len(abandoned) == 1 else [f"abandoned {count + 1}" for count in range(len(abandoned))]
    lines = [metric_series(label, _GREY, records, metric) for label, records in zip(labels, abandoned, strict=True)]
    return [line for line in lines if line.x]


def norm_series(records: Sequence[Mapping[str, Any]], labels: Mapping[str, str], *, threshold_look: int) -> list[Series]:
    """Return chart lines of update norms by round: each group's median with a min-max band, and the norm threshold.

    ``labels`` maps a group of nodes, such as "honest", to its label. ``threshold_look`` is the style index of the threshold's
    line.
    """
    rounds, series = [float(record["round"]) for record in records], []
    for look, (group, label) in enumerate(labels.items()):
        bands = [record.get("norms", {}).get(group) or [None] * 3 for record in records]
        low, mid, high = ([number(band[i]) for band in bands] for i in range(3))
        if any(map(math.isfinite, mid)):
            series.append(Series(label, look, rounds, mid, low, high))
    threshold = [number(record.get("threshold")) for record in records]  # filters by direction have none
    return [*series, Series("threshold", threshold_look, rounds, threshold)] if any(map(math.isfinite, threshold)) else series

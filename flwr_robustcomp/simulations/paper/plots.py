"""Plots of training curves for papers. They use matplotlib's object interface, which needs no display or global state."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import ConfigurationError, printable

__all__ = ["Line", "Panel", "draw"]

Runs = Sequence[Sequence[float]]
"""A metric's values, indexed by run and then by round."""

Line = tuple[str, Runs]
"""One plotted curve: its legend label, and the runs to average."""

Panel = tuple[str, Sequence[Line]]
"""One subplot: its title and its curves."""

# Okabe and Ito's palette, which is safe for colour-blind readers; black last, for references. Dashes and markers survive a
# print in grey, where several of the colours look the same.
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#B8A900", "#000000")
_MARKERS = "osD^vPX*"
_STYLES = ("-", "--", "-.", ":")

_MARKED = 8
"""The approximate number of markers per line. They are staggered, so that coinciding lines stay visible."""

_LABELS = {"accuracy": "accuracy (%)", "error": "error ||w - w*||"}


def draw(
    path: Path,
    title: str,
    panels: Sequence[Panel],
    *,
    metric: str,
    first_round: int = 0,
    styles: Mapping[str, tuple[int, int]] | None = None,
) -> None:
    """Plot the mean curves of runs with min-max bands, and save the figure.

    Parameters
    ----------
    path : Path
        The output file: ``.png``, ``.svg`` or ``.pdf``.
    panels : sequence of (title, lines)
        Subplots, side by side with a shared vertical axis.
    metric : str
        The vertical axis's label. Accuracy is shown in percent, and anything else on a logarithmic scale unless it is negative.
    first_round : int
        The round of the first value.
    styles : mapping of str to (int, int), optional
        Maps a line's label to (index of colour and marker, index of dash pattern); by default in order of appearance.
    """
    try:
        from matplotlib.figure import Figure  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("matplotlib is not installed: pip install matplotlib") from error
    labels = list(dict.fromkeys(label for _, lines in panels for label, _ in lines))
    looks = dict(styles or {label: (i, i % len(_STYLES) + i // len(_COLOURS)) for i, label in enumerate(labels)})
    figure = Figure(figsize=(max(6.4, 4.6 * len(panels)), 4.8), dpi=200, layout="constrained")
    axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    scale = 100 if metric == "accuracy" else 1
    handles: dict[str, Any] = {}
    shown: list[float] = []
    for axis, (name, lines) in zip(axes, panels, strict=True):
        for place, (label, runs) in enumerate(lines):
            columns = [[_finite(scale * value) for value in column] for column in zip(*runs, strict=False)]
            rounds = range(first_round, first_round + len(columns))
            means = [sum(column) / len(column) for column in columns]
            shown += means
            look = _look(looks[label], place, len(columns))
            (handles[label],) = axis.plot(rounds, means, linewidth=1.6, label=label, **look)
            if len(runs) > 1:
                low, high = [min(column) for column in columns], [max(column) for column in columns]
                axis.fill_between(rounds, low, high, color=look["color"], alpha=0.15, linewidth=0)
        axis.set_title(_literal(name), fontsize=10)
        axis.set_xlabel("round")
        axis.xaxis.get_major_locator().set_params(integer=True)
        axis.grid(visible=True, which="major", alpha=0.3)
    positive = [mean for mean in shown if mean > 0]
    if metric != "accuracy" and positive and not any(mean < 0 for mean in shown):
        _logarithmic(axes[0], min(positive), max(positive))
    axes[0].set_ylabel(_literal(_LABELS.get(metric, metric)))
    figure.suptitle(_literal(title), fontsize=12)
    figure.legend(
        handles.values(),
        [_literal(label) for label in handles],
        title=_said([runs for _, lines in panels for _, runs in lines]),
        loc="outside lower center",
        ncols=math.ceil(len(handles) / math.ceil(len(handles) / 3)),  # rows of equal length, three names at most
        fontsize=9,
        handlelength=3.5,
    )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, bbox_inches="tight")  # a legend of long labels is wider than the figure
    except OSError as error:
        raise ConfigurationError(f"out must be a writable folder, got {str(path.parent)!r}: {error.strerror}") from error


def _literal(text: str) -> str:
    """Escape text so that matplotlib draws it literally, and does not parse it as mathematics."""
    return "\n".join(printable(line) for line in text.split("\n")).replace("$", r"\$")


def _look(look: tuple[int, int], place: int, length: int) -> dict[str, Any]:
    """Return matplotlib's style options for a line of ``length`` points.

    ``look`` holds the indices of its colour and dash pattern. ``place``, the line's index in the plot, staggers its markers.
    """
    step = max(1, length // _MARKED)
    return {
        "color": _COLOURS[look[0] % len(_COLOURS)],
        "linestyle": _STYLES[look[1] % len(_STYLES)],
        "marker": _MARKERS[look[0] % len(_MARKERS)],
        "markersize": 4.5,
        "markevery": (place * step // _MARKED, step),
    }


def _logarithmic(axis: Any, low: float, high: float) -> None:
    """Make the vertical axis logarithmic, with ticks at powers of ten, and also at 2 and 5 if it spans at most two decades.

    Labels are plain numbers, unless the axis spans more than two decades and extends below 0.001 or above 10^6.
    """
    from matplotlib.ticker import FuncFormatter, LogFormatterMathtext, LogLocator, NullFormatter  # noqa: PLC0415 (an extra)

    axis.set_yscale("log")
    far = high > 100 * low
    axis.yaxis.set_major_locator(LogLocator(subs=(1.0,) if far else (1.0, 2.0, 5.0), numticks=9))
    powers = far and not 1e-3 <= low <= high < 1e6
    axis.yaxis.set_major_formatter(LogFormatterMathtext() if powers else FuncFormatter(lambda value, _: f"{value:g}"))
    axis.yaxis.set_minor_formatter(NullFormatter())


def _said(lines: Sequence[Runs]) -> str:
    """Return the legend's title, which gives the number of runs per line and explains the band."""
    counts = sorted({len(runs) for runs in lines})
    if counts in ([], [1]):
        return "1 run"
    several = f"{counts[-1]}" if len(counts) == 1 else f"{counts[0]} to {counts[-1]}"
    return f"mean of {several} runs, band from the smallest to the largest"


def _finite(value: float) -> float:
    """Replace an infinite value by NaN, which leaves a gap in the line and does not stretch the axis."""
    return value if math.isfinite(value) else math.nan

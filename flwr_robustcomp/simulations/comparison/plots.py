"""Pictures of curves for papers; matplotlib's object interface, so that no display and no global state is touched."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import ConfigurationError, printable

__all__ = ["Line", "Panel", "draw"]

Runs = Sequence[Sequence[float]]
"""The values of each run, round by round."""

Line = tuple[str, Runs]
"""A label and its runs."""

Panel = tuple[str, Sequence[Line]]
"""A title and its lines."""

# Okabe and Ito's palette, told apart by colour-blind readers too; black last, for references. Dashes and markers survive a
# print in grey, where several of the colours look alike.
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#B8A900", "#000000")
_MARKERS = "osD^vPX*"
_STYLES = ("-", "--", "-.", ":")

_MARKED = 8
"""Markers of a line; each line has them in places of its own, so that equal lines do not hide each other's."""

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
    """Draw panels of mean curves with a band from the smallest to the largest run, and save them.

    Parameters
    ----------
    path : Path
        Where to; the ending chooses the format: ``.png``, ``.svg`` or ``.pdf``.
    title : str
        Over all panels.
    panels : sequence of (title, lines)
        Side by side, on one vertical axis.
    metric : str
        Labels the vertical axis. An accuracy is in percent; anything else is drawn on a logarithmic scale.
    first_round : int
        The round of the first value.
    styles : mapping of str to (int, int), optional
        Colour, which also decides the marker, and line style of each label; by default in order of appearance.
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
    if metric != "accuracy" and positive:  # where every run diverged there is nothing to lay a logarithmic axis out for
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
    """Return text that matplotlib draws as it is, and does not parse as mathematics."""
    return "\n".join(printable(line) for line in text.split("\n")).replace("$", r"\$")


def _look(look: tuple[int, int], place: int, length: int) -> dict[str, Any]:
    """Return how a line is drawn: its colour, dashes and marker, and which of its points have one."""
    step = max(1, length // _MARKED)
    return {
        "color": _COLOURS[look[0] % len(_COLOURS)],
        "linestyle": _STYLES[look[1] % len(_STYLES)],
        "marker": _MARKERS[look[0] % len(_MARKERS)],
        "markersize": 4.5,
        "markevery": (place * step // _MARKED, step),
    }


def _logarithmic(axis: Any, low: float, high: float) -> None:
    """Give an axis a logarithmic scale: powers of ten, and what lies between where there are few of them.

    Numbers are plain, such as 0.5, as long as that takes few zeros; an axis that reaches further has powers alone.
    """
    from matplotlib.ticker import FuncFormatter, LogFormatterMathtext, LogLocator, NullFormatter  # noqa: PLC0415 (an extra)

    axis.set_yscale("log")
    far = high > 100 * low
    axis.yaxis.set_major_locator(LogLocator(subs=(1.0,) if far else (1.0, 2.0, 5.0), numticks=9))
    powers = far and not 1e-3 <= low <= high < 1e6
    axis.yaxis.set_major_formatter(LogFormatterMathtext() if powers else FuncFormatter(lambda value, _: f"{value:g}"))
    axis.yaxis.set_minor_formatter(NullFormatter())


def _said(lines: Sequence[Runs]) -> str:
    """Say how many runs a line stands for, and what its band is."""
    counts = sorted({len(runs) for runs in lines})
    if counts in ([], [1]):
        return "1 run"
    several = f"{counts[-1]}" if len(counts) == 1 else f"{counts[0]} to {counts[-1]}"
    return f"mean of {several} runs, band from the smallest to the largest"


def _finite(value: float) -> float:
    """Return a value, or a gap in its place where a run diverged: infinity would stretch the axis."""
    return value if math.isfinite(value) else math.nan

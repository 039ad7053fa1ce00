"""Tables as data, and the blocks that show them with their charts."""

from __future__ import annotations

import math
import re
import statistics
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from flwr_robustcomp._internal.tables import csv_text
from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.charts.series import Points, Series
from flwr_robustcomp.observers.charts.specs import Panel
from flwr_robustcomp.simulations.records.caveats import MARK

MISSING = "\N{EN DASH}"
"""The placeholder for a table cell without a value."""

BEATEN = " *"
"""Follows the result of a defence that the attack beats."""

_GREEK = (
    "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma tau upsilon phi chi psi omega "
    "Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi Omega"
)


def _greek_letter(name: str) -> str:
    spelling = name.upper().replace("LAMBDA", "LAMDA")
    return unicodedata.lookup(f"GREEK {'SMALL' if name.islower() else 'CAPITAL'} LETTER {spelling}")


_LATEX = {
    "\\": r"\textbackslash{}",
    "&": r"\&",
    "%": r"\%",
    "$": r"\$",
    "#": r"\#",
    "_": r"\_",
    "{": r"\{",
    "}": r"\}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "±": r"$\pm$",
    "\N{MULTIPLICATION SIGN}": r"$\times$",
    "≤": r"$\leq$",
    "≥": r"$\geq$",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "`": r"\textasciigrave{}",
    "[": "{[}",  # at the start of a row, these two would be arguments of the \\ before it
    "*": "{*}",
    **{_greek_letter(name): rf"$\{name}$" for name in _GREEK.split()},
    MISSING: "--",
    "\N{DAGGER}": r"$^\dagger$",
    "\u202f": r"\,",
}


@dataclass(frozen=True)
class Table:
    """A table of formatted text, for the page and for export.

    ``name`` is used in file names. The first ``labels`` columns identify the row, and the others hold numbers. ``bold``
    has the row and column of the best results, which LaTeX sets in bold.
    """

    name: str
    caption: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    labels: int = 1
    bold: Collection[tuple[int, int]] = ()

    def csv(self) -> str:
        """Return the table as CSV (RFC 4180), header first. Text that looks like a formula gets a leading apostrophe."""
        return csv_text((self.header, *self.rows))

    def latex(self) -> str:
        r"""Return the table as a LaTeX ``table`` environment in booktabs style, labelled ``tab:NAME``.

        It shrinks to the line's width if it is wider.
        """
        columns = "l" * self.labels + "r" * (len(self.header) - self.labels)
        caption = self.caption
        if self.bold:
            caption += "; the best in bold"
        if any(MARK in cell for row in self.rows for cell in row):
            caption += f";{MARK} a run has a warning, or failed and is left out"
        lines = [
            r"\begin{table}",
            r"\centering % needs \usepackage{booktabs,graphicx}",
            rf"\caption{{{_escaped(caption)}}}",
            rf"\label{{tab:{re.sub(r'[^A-Za-z0-9-]', '-', self.name)}}}",
            r"\smallskip\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
            rf"\begin{{tabular}}{{{columns}}}",
            r"\toprule",
            " & ".join(map(_escaped, self.header)) + r" \\",
            r"\midrule",
            *(" & ".join(cells) + r" \\" for cells in zip(*map(self._latex_column, range(len(self.header))), strict=True)),
            r"\bottomrule",
            r"\end{tabular}}",
            r"\end{table}",
        ]
        return "\n".join(lines) + "\n"

    def _latex_column(self, column: int) -> list[str]:
        texts = [row[column] for row in self.rows]
        if column < self.labels:
            return [*map(_escaped, texts)]
        widest = max(map(_spread_digits, texts), default=0)
        return [_figure(text, widest, bold=(row, column) in self.bold) for row, text in enumerate(texts)]


def _spread_digits(text: str) -> int:
    """Return the number of digits before the point in a figure's spread; 0 if it has none."""
    spread = re.search(r"± (\d+)", text)
    return len(spread[1]) if spread else 0


def _figure(text: str, spread_digits: int, *, bold: bool) -> str:
    """Return a figure in LaTeX. Its spread is padded, and the marks at its end take no width, so that a column is aligned."""
    figure = text.removesuffix(BEATEN).removesuffix(MARK)
    marks = r"\dagger" * text.removesuffix(BEATEN).endswith(MARK) + "*" * text.endswith(BEATEN)
    padding = r"\phantom{0}" * (spread_digits - _spread_digits(text))
    shown = _escaped(figure).replace(r"$\pm$ ", rf"$\pm$ {padding}", 1)
    if bold:
        shown = rf"\textbf{{{shown}}}"
    return rf"{shown}\rlap{{$^{{{marks}}}$}}" if marks else shown


def _escaped(text: str) -> str:
    line = printable(re.sub(r"[\t\r\n]+", " ", text), len(text))
    return "".join(_LATEX.get(character, character) for character in line)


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

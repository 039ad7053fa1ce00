"""Tables as data: shown on the page, and exported to CSV and LaTeX."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass

from flwr_robustcomp._internal.csv_text import csv_text
from flwr_robustcomp.errors import printable
from flwr_robustcomp.simulations.records.caveats import MARK

__all__ = ["MISSING", "Table"]

MISSING = "\N{EN DASH}"
"""The placeholder for a table cell without a value."""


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

    ``name`` is used in file names. The first ``labels`` columns identify the row, and the others hold numbers.
    """

    name: str
    caption: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    labels: int = 1

    def csv(self) -> str:
        """Return the table as CSV (RFC 4180), header first. Text that looks like a formula gets a leading apostrophe."""
        return csv_text((self.header, *self.rows))

    def latex(self) -> str:
        r"""Return the table as a LaTeX ``table`` environment in booktabs style, labelled ``tab:NAME``."""
        columns = "l" * self.labels + "r" * (len(self.header) - self.labels)
        caption = self.caption
        if any(MARK in cell for row in self.rows for cell in row):
            caption += f";{MARK} a run has a warning, or failed and is left out"
        lines = [
            r"\begin{table}",
            r"\centering",
            rf"\caption{{{_escaped(caption)}}}",
            rf"\label{{tab:{re.sub(r'[^A-Za-z0-9-]', '-', self.name)}}}",
            rf"\begin{{tabular}}{{{columns}}}",
            r"\toprule",
            _row(self.header),
            r"\midrule",
            *map(_row, self.rows),
            r"\bottomrule",
            r"\end{tabular}",
            r"\end{table}",
        ]
        return "\n".join(lines) + "\n"


def _row(cells: Sequence[str]) -> str:
    return " & ".join(map(_escaped, cells)) + r" \\"


def _escaped(text: str) -> str:
    line = printable(re.sub(r"[\t\r\n]+", " ", text), len(text))
    return "".join(_LATEX.get(character, character) for character in line)

"""What a subject found, as data, and how a terminal shows it."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table as RichTable

__all__ = ["Section", "Table", "megabytes", "milliseconds", "spread", "times"]


@dataclass(frozen=True)
class Table:
    """Rows of text under columns; the first column is a label, the others are numbers."""

    title: str
    columns: tuple[str, ...]
    rows: Sequence[tuple[str, ...]]


@dataclass(frozen=True)
class Section:
    """One subject.

    Attributes
    ----------
    title : str
        Its heading.
    intro : str
        What was measured, and how.
    tables : sequence of Table
        The figures.
    """

    title: str
    intro: str
    tables: Sequence[Table]

    def show(self, console: Console) -> None:
        """Print to a terminal."""
        console.print(f"\n[bold]{self.title}[/bold]\n{self.intro}", highlight=False)
        for table in self.tables:
            shown = RichTable(title=table.title, title_justify="left")
            for index, column in enumerate(table.columns):
                shown.add_column(column, justify="left" if index == 0 else "right")
            for row in table.rows:
                shown.add_row(*row)
            console.print(shown)


def milliseconds(seconds: float) -> str:
    """Return a duration with three significant digits."""
    value = 1000 * seconds
    return f"{value:,.0f} ms" if value >= 100 else f"{value:.3g} ms"


def spread(seconds: Sequence[float]) -> str:
    """Return the median, with the smallest and the largest."""
    low, high = (milliseconds(end).removesuffix(" ms") for end in (min(seconds), max(seconds)))
    return f"{milliseconds(statistics.median(seconds))} ({low} to {high})"


def megabytes(count: float) -> str:
    """Return bytes in MB, 10**6 bytes."""
    return f"{count / 1e6:,.1f} MB"


def times(ratio: float) -> str:
    """Return a ratio with three significant digits."""
    return f"{ratio:,.0f}x" if ratio >= 100 else f"{ratio:.3g}x"

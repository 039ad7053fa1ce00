"""Mean and spread of a metric over seeds, formatted to the precision that the spread justifies."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

__all__ = ["ROUNDING", "Estimate", "aligned", "decimals_of", "legend", "quantity", "tabulated"]

ROUNDING = 1e-5
"""Figures within this relative distance are the same, because another order of float32 sums moves them about so far."""

_PERCENT = "\u202f%"

_SHARES = {"accuracy": "accuracy in %", "backdoor": "backdoor success in %"}
"""The metrics that a table gives in percent, with their names in a caption."""


@dataclass(frozen=True)
class Estimate:
    """A metric's final values, one per finished seed; non-finite if a run diverged. Accuracies print in percent."""

    metric: str
    values: tuple[float, ...]
    mark: str = ""  # follows the figure if a run has a warning

    @property
    def diverged(self) -> bool:
        """Whether any seed ended with a non-finite value."""
        return not all(map(math.isfinite, self.values))

    @property
    def mean(self) -> float:
        """The mean; NaN without values or where a run diverged."""
        return statistics.fmean(self.values) if self.values and not self.diverged else math.nan

    @property
    def spread(self) -> float:
        """The sample standard deviation over the seeds; 0 for a single seed, and NaN without values or after divergence."""
        if not self.values or self.diverged:
            return math.nan
        return statistics.stdev(self.values) if len(self.values) > 1 else 0.0

    def __str__(self) -> str:
        """Format the values as "mean ± spread"."""
        if not self.values or self.diverged:
            return ("diverged" if self.values else "missing") + self.mark
        if self.metric == "accuracy":
            return quantity(100 * self.mean, 100 * self.spread or None, unit=_PERCENT) + self.mark
        return quantity(self.mean, self.spread or None) + self.mark


def aligned(finals: Sequence[Estimate], *, with_unit: bool = False, with_spread: bool = False) -> list[str]:
    """Format the means with a common number of decimals, for a table, or ``with_unit`` for a text that quotes the table.

    Shares are in percent, and have a decimal ``with_spread`` or several seeds. Other metrics use scientific notation if any
    mean lies outside 0.001 to 100,000. ``with_spread`` adds the spread of each that has several seeds, in the same form.
    """
    means = [abs(final.mean) for final in finals if math.isfinite(final.mean) and final.mean]
    scale, form, unit = 1, ".1e", ""
    if any(final.metric in _SHARES for final in finals):
        scale, form, unit = 100, f".{with_spread or any(len(final.values) > 1 for final in finals):d}f", _PERCENT * with_unit
    elif means and min(means) >= 1e-3 and max(means) < 1e5:
        form = f",.{max(0, 1 - math.floor(math.log10(min(means))))}f"

    def text(final: Estimate) -> str:
        if not math.isfinite(final.mean):
            return str(final)
        spread = f" ± {scale * final.spread:{form}}" if with_spread and len(final.values) > 1 else ""
        return f"{scale * final.mean:{form}}{spread}{unit}{final.mark}"

    return [*map(text, finals)]


def tabulated(rows: Sequence[Sequence[str | Estimate]]) -> list[list[str]]:
    """Return a table's rows as text, with the same decimals in every mean and spread."""
    texts = iter(aligned([cell for row in rows for cell in row if isinstance(cell, Estimate)], with_spread=True))
    return [[next(texts) if isinstance(cell, Estimate) else cell for cell in row] for row in rows]


def legend(metric: str, finals: Iterable[str | Estimate]) -> str:
    """Say what the figures of a table are, for its caption.

    Examples
    --------
    >>> legend("accuracy", [Estimate("accuracy", (0.5, 0.6, 0.7))])
    'accuracy in %, mean ± standard deviation over 3 seeds'
    """
    counts = {len(final.values) for final in finals if isinstance(final, Estimate) and final.values}
    name = _SHARES.get(metric, metric)
    if counts <= {1}:
        return f"{name}, of one seed" if counts else name
    seeds = f"{min(counts)} to {max(counts)}" if len(counts) > 1 else max(counts)
    return f"{name}, mean ± standard deviation over {seeds} seeds"


def decimals_of(value: float, spread: float | None) -> int:
    """Return the number of decimals that shows the spread's leading digit, or its first two if it begins with 1.

    Without a spread, return the number that shows two significant digits of the value.
    """
    if spread:
        leading, place = f"{spread:.1e}".split("e")
        return (1 if float(leading) < 2 else 0) - int(place)
    return 1 - math.floor(math.log10(abs(value))) if value else 0


def quantity(value: float, spread: float | None, *, unit: str = "") -> str:
    """Format a value as "value ± spread", rounded to the spread's leading digit.

    Without a unit, values outside 0.001 to 100,000 get an exponent that value and spread share. With one, they keep their ones.
    """
    exponent = math.floor(math.log10(abs(value))) if value else 0
    if not unit and not -3 <= exponent < 5:
        scale = 10.0**exponent
        inner = quantity(value / scale, spread / scale if spread else None)
        return f"({inner})e{exponent:+03d}" if "±" in inner else f"{inner}e{exponent:+03d}"
    decimals = max(0, decimals_of(value, spread)) if unit else decimals_of(value, spread)
    text = f"{round(value, decimals):,.{max(0, decimals)}f}"
    if spread:
        text += f" ± {round(spread, decimals):,.{max(0, decimals)}f}"
    return text + unit

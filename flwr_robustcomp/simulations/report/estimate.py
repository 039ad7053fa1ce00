"""Mean and spread of a metric over seeds, formatted to the precision that the spread justifies."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["Estimate", "aligned", "decimals_of", "quantity"]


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
        """Half the range over the seeds; 0 for a single seed, and NaN without values or after divergence."""
        return (max(self.values) - min(self.values)) / 2 if self.values and not self.diverged else math.nan

    @property
    def short(self) -> str:
        """The mean as text, rounded to the precision that the spread over seeds justifies. The spread is not shown."""
        return self._text(with_spread=False) + self.mark

    def __str__(self) -> str:
        """Format the values as "mean ± spread"."""
        return self._text(with_spread=True) + self.mark

    def _text(self, *, with_spread: bool) -> str:
        if not self.values:
            return "missing"
        if self.diverged:
            return "diverged"
        if self.metric == "accuracy":
            return quantity(
                100 * self.mean, 100 * self.spread if self.spread else None, unit="\u202f%", with_spread=with_spread
            )
        return quantity(self.mean, self.spread or None, with_spread=with_spread)


def aligned(finals: Sequence[Estimate]) -> list[str]:
    """Format the means with a common number of decimals, for a table.

    Accuracies are in percent, and have a decimal only if there are several seeds. Other metrics use scientific notation if any
    mean lies outside 0.001 to 100,000.
    """
    means = [abs(final.mean) for final in finals if math.isfinite(final.mean) and final.mean]
    if any(final.metric == "accuracy" for final in finals):
        decimals = int(any(len(final.values) > 1 for final in finals))
        return [f"{100 * final.mean:.{decimals}f}{final.mark}" if math.isfinite(final.mean) else str(final) for final in finals]
    form = ".1e"
    if means and min(means) >= 1e-3 and max(means) < 1e5:
        form = f",.{max(0, 1 - math.floor(math.log10(min(means))))}f"
    return [f"{final.mean:{form}}{final.mark}" if math.isfinite(final.mean) else str(final) for final in finals]


def decimals_of(value: float, spread: float | None) -> int:
    """Return the number of decimals that shows the spread's leading digit, or its first two if it begins with 1.

    Without a spread, return the number that shows two significant digits of the value.
    """
    if spread:
        leading, place = f"{spread:.1e}".split("e")
        return (1 if float(leading) < 2 else 0) - int(place)
    return 1 - math.floor(math.log10(abs(value))) if value else 0


def quantity(value: float, spread: float | None, *, unit: str = "", with_spread: bool = True) -> str:
    """Format a value as "value ± spread", rounded to the spread's leading digit.

    Without a unit, values outside 0.001 to 100,000 get an exponent that value and spread share.
    """
    exponent = math.floor(math.log10(abs(value))) if value else 0
    if not unit and not -3 <= exponent < 5:
        scale = 10.0**exponent
        inner = quantity(value / scale, spread / scale if spread else None, with_spread=with_spread)
        return f"({inner})e{exponent:+03d}" if "±" in inner else f"{inner}e{exponent:+03d}"
    decimals = decimals_of(value, spread)
    text = f"{round(value, decimals):,.{max(0, decimals)}f}"
    if spread and with_spread:
        text += f" ± {round(spread, decimals):,.{max(0, decimals)}f}"
    return text + unit

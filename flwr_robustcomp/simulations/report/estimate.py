"""Mean and spread of a metric over seeds, the best of several, and the gap between two."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeVar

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


_Place = TypeVar("_Place")


def best_of(
    finals: Mapping[_Place, Estimate],
    texts: Mapping[_Place, str],
    *,
    contest: Callable[[_Place], Hashable],
    rank: Callable[[_Place], tuple[float, ...]],
) -> set[_Place]:
    """Return the best of the ``finals`` in each ``contest`` that has at least two, unless all of them diverged.

    ``rank`` is a sort key that ends with the cost of the mean. A result ties with the first if the rest of that key is the
    same, and if the table's ``texts`` show the same mean, since a reader could not tell why only one is bold.
    """
    rivals: dict[Hashable, list[_Place]] = {}
    for place in finals:
        rivals.setdefault(contest(place), []).append(place)

    def as_shown(place: _Place) -> tuple[object, ...]:
        return rank(place)[:-1], texts[place].removesuffix(finals[place].mark).partition(" ± ")[0]

    best = set()
    for places in rivals.values():
        finite = [place for place in places if not finals[place].diverged]
        if finite and len(places) > 1:
            top = as_shown(min(finite, key=rank))
            best |= {place for place in finite if as_shown(place) == top}
    return best


@dataclass(frozen=True)
class Metric:
    """One of the app's metrics, with tolerances derived from the unchanged app's runs.

    Attributes
    ----------
    name, key : str
        Its name in the app, and its key in the round records.
    sign : int
        1 if higher is better, else -1.
    share : bool
        Whether it is a score in [0, 1], whose differences are shown in percentage points.
    margin : float
        The largest worsening that still counts as equal quality.
    progress : float
        The smallest improvement from first to last value among the unchanged app's runs.
    """

    name: str
    key: str
    sign: int
    share: bool
    margin: float
    progress: float

    @property
    def allowance(self) -> float:
        """How much the metric may worsen under attack. It exceeds the usual tolerance, since the attackers' data are lost."""
        return max(2 * self.margin, self.progress / 10, 1e-300)


@dataclass(frozen=True)
class Gap:
    """A metric's final values with the plugin (``ours``) and in the unchanged app (``theirs``), on the same seeds."""

    metric: Metric
    ours: Estimate
    theirs: Estimate

    @property
    def gains(self) -> list[float]:
        """For each seed, how much better the metric ends with the plugin than without; negative where it ends worse."""
        scores = [
            [self.metric.sign * value if math.isfinite(value) else -math.inf for value in final.values]
            for final in (self.ours, self.theirs)
        ]
        return [-math.inf if ours == -math.inf else ours - theirs for ours, theirs in zip(*scores, strict=True)]

    @property
    def mean(self) -> float:
        """The metric's mean improvement over the unchanged app; minus infinity if a run with the plugin diverged."""
        return -math.inf if self.ours.diverged else statistics.fmean(self.gains)

    @property
    def finding(self) -> Literal["level", "worse", "unclear"]:
        """Whether the plugin makes the metric worse than in the unchanged app.

        - "worse": the mean over seeds worsens by more than the metric's tolerance, and every seed is worse or a run diverged.
        - "level": the mean worsens by at most the tolerance, and no seed by more than three times the tolerance.
        - "unclear": anything else.
        """
        gains, margin = self.gains, self.metric.margin
        if self.mean < -margin:
            return "worse" if self.ours.diverged or max(gains) < 0 else "unclear"
        return "unclear" if min(gains) < -3 * margin else "level"


def difference(gap: Gap) -> str:
    """Describe the size and direction of a gap, as in "0.3 points worse"."""
    if gap.ours.diverged or gap.theirs.diverged:
        return "diverged" if gap.ours.diverged else "better"
    low, high = sorted((abs(gap.ours.mean), abs(gap.theirs.mean)))
    if gap.metric.share:
        points = f"{100 * abs(gap.mean):.1f}"
        size = {"0.0": "under 0.1 points", "1.0": "1 point"}.get(points, f"{points} points")
    elif 0 < 2 * low < high:
        size = f"{rounded(high / low)} times"
    else:
        size = f"{abs(gap.mean / gap.theirs.mean):.1%}" if gap.theirs.mean else rounded(abs(gap.mean))
    return f"{size} {'better' if gap.mean > 0 else 'worse'}" if gap.mean else "the same"


def shown(final: Estimate) -> str:
    """Format final values as their mean ± their standard deviation, unless they are all the same."""
    if final.diverged:
        return "diverged"
    varies = final.spread > ROUNDING * abs(final.mean)
    if final.metric == "accuracy":
        return f"{100 * final.mean:.1f}" + (f"±{final.spread:.1%}" if varies else "%")
    return f"{final.mean:.4g}" + (f"±{final.spread:.2g}" if varies else "")


def rounded(value: float, digits: int = 2) -> str:
    """Format a number with this many significant digits."""
    return f"{float(f'{value:.{digits}g}'):,g}"

"""The gap in a metric between an app with the plugin and the unchanged app, and its wording."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from typing import Literal

from flwr_robustcomp.simulations.report.estimate import ROUNDING, Estimate

__all__ = ["Gap", "Metric", "difference", "rounded", "shown"]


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

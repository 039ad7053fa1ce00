"""The alarm on abnormal steps of the model."""

import math
import statistics
from collections import deque
from collections.abc import Iterable
from itertools import pairwise

from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["StepWatch", "good_by_steps", "growing"]

_REMEMBERED = 10
_TIMES = 1000.0

_DIVERGING = 1.25
"""A model that diverges is spoilt before the alarm: no round counts as good since its steps began to grow by this factor."""


class StepWatch:
    """Detects abnormal model steps: zero, or at least 1,000 times the median norm of the last ten non-zero steps.

    A huge update that passes the filters can freeze an adaptive optimiser or derail the model; no rejection count shows that.

    Examples
    --------
    >>> watch = StepWatch()
    >>> [watch.judge(norm) for norm in (1.0, 0.9, 5000.0, 0.0)]
    [None, None, 'the step is 5e+03 long, the last ones 0.95 (median)', 'the step is zero: the model stays as it is']
    """

    def __init__(self, norms: Iterable[float] = (), gain: float = 1.0) -> None:
        self.norms = deque(norms, maxlen=_REMEMBERED)
        self.gain = gain  # the factor by which an optimiser has lengthened the latest step

    @property
    def longest(self) -> float | None:
        """The largest norm among the model's last ten steps; None before the first."""
        return max(self.norms, default=None)

    def note_gain(self, norm: float, aggregate_norm: float | None) -> None:
        """Keep the `gain` of a step. The norm of the aggregate is None if no optimiser has acted on it."""
        self.gain = 1.0
        if aggregate_norm and math.isfinite(norm / aggregate_norm):
            self.gain = norm / aggregate_norm

    def judge(self, norm: float) -> str | None:
        """Record a step's norm; return a warning if it is abnormal, else None."""
        if norm == 0:
            return "the step is zero: the model stays as it is"
        if self.norms:
            usual = statistics.median(self.norms)
        else:
            usual = math.inf
        self.norms.append(norm)
        if norm >= _TIMES * usual:
            return f"the step is {norm:.3g} long, the last ones {usual:.3g} (median)"
        return None


def growing(norms: Iterable[float]) -> int:
    """Count the last steps that were each much longer than the one before."""
    count = 0
    for later, earlier in pairwise(reversed(list(norms))):
        if not later > _DIVERGING * earlier:
            break
        count += 1
    return count


def good_by_steps(report: RoundReport, norms: Iterable[float]) -> int:
    """Return the last round before a reported one, and before the steps began to grow. ``norms`` include the reported step."""
    earlier = list(norms)
    if report.step:
        earlier = earlier[:-1]
    return max(0, report.round_ - 1 - growing(earlier))

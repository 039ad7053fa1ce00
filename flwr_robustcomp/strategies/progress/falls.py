"""`Curve`, which notices when a metric falls far behind its best, and remembers the last good round."""

from __future__ import annotations

import math
from collections.abc import Iterable

from flwr_robustcomp._internal.metric_names import is_loss
from flwr_robustcomp.strategies.progress.state import State

__all__ = ["Curve", "ends_collapsed"]

_SCORE_LOSS = 0.1
"""The smallest fall of a score: 0.1, or this share of one above 1, such as a percentage."""

_SETTLING = 6
"""The noise is unknown at first. So after n values, a fall must be 1 + this / n times as deep, up to `_MOST_CAUTION` times."""
_MOST_CAUTION = 3

_FADING = 0.98
"""The factor by which the noise decays with each value."""


class Curve(State):
    """One metric over a run. Values are stored times ``sign``, which is -1 for a loss, so that higher is better.

    The ``name`` tells a negated loss from a score, whose falls are measured differently.

    Its *noise* is the largest recent rebound from a dip. A slide has no rebounds, so it cannot pass for noise.

    Examples
    --------
    >>> curve = Curve(sign=1)
    >>> [curve.add(round_, value) for round_, value in enumerate([0.1, 0.8, 0.9, 0.9, 0.82, 0.75, 0.6, 0.5])].index(True)
    6
    >>> curve.good_round
    3
    """

    sign: int
    name: str = ""
    count: int = 0
    first: float = 0.0
    best: float = 0.0
    latest: float = 0.0
    latest_round: int = -1
    noise: float = 0.0
    good_round: int = 0
    collapsed: bool = False

    @property
    def is_score(self) -> bool:
        """Whether the metric is neither a loss nor a negated one."""
        return self.sign > 0 and not is_loss(self.name)

    @property
    def verb(self) -> str:
        """What the metric did in a collapse."""
        return "fell" if self.sign > 0 else "rose"

    def add(self, round_: int, value: float) -> bool:
        """Note a round's value; return whether a collapse begins with it."""
        score = self.sign * value if math.isfinite(value) else -math.inf
        if round_ == self.latest_round or (not self.count and math.isinf(score)):
            return False
        if not self.count:
            self.first = self.best = self.latest = score
        self.count += 1
        if not self.collapsed:
            self.noise = max(_FADING * self.noise, min(score, self.best) - self.latest)
        self.latest = score
        self.latest_round = round_
        self.best = max(self.best, score)

        setback = self.best - score
        smallest = self._smallest_fall()
        if setback <= min(smallest / 10 + self.noise, smallest / 2):
            self.good_round = round_
        if self.collapsed:
            self.collapsed = setback > smallest
            return False
        self.collapsed = self.has_fallen()
        return self.collapsed

    def has_fallen(self, depth: float = 1) -> bool:
        """Whether the latest value is behind the best by more than the noise and ``depth`` times the margin."""
        caution = min(1 + _SETTLING / self.count, _MOST_CAUTION)
        return self.best - self.latest > depth * caution * self._smallest_fall() + self.noise

    def _smallest_fall(self) -> float:
        """For a loss, that is half of its best value, or half of the way back to its first, whichever is more."""
        if self.is_score:
            return _SCORE_LOSS * max(1.0, abs(self.best))
        best = -self.best
        first = -self.first
        halfway = math.sqrt(best * first) if best > 0 else (best + first) / 2  # a positive loss falls geometrically
        return max(abs(best) / 2, halfway - best)


def ends_collapsed(values: Iterable[float], sign: int, name: str = "") -> bool:
    """Whether a metric has collapsed, and not recovered by the last of its ``values``."""
    curve = Curve(sign=sign, name=name)
    for round_, value in enumerate(values):
        curve.add(round_, value)
    return curve.collapsed

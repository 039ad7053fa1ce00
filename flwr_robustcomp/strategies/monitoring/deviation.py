"""`DeviationTally`, a run's total distance of the steps from the plain weighted mean, for its closing line."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.monitoring.own_suspects import OwnSuspects
from flwr_robustcomp.strategies.report import RoundReport

__all__ = ["Deviation", "DeviationTally"]

_ALWAYS_MEASURED = 2
"""So many rounds of each kind are measured first. After them, the n-th has the chance of this number over n."""

_LEAST_CHANCE = 1 / 16

_HEAVY = 1 / 2
"""A round is always measured if it weighs more than this share of all earlier ones, as in a collapse."""

_NEGLIGIBLE = 0.01
"""A smaller share of the plain mean's length is reported as no change."""

_CANCELLED = 1e-8
"""The least squared length of a plain mean, over that of its updates. It keeps the share finite if they cancel exactly."""

_DOCS = "docs/reference/findings.md#the-closing-line"


class Deviation(NamedTuple):
    """The squared lengths of plain weighted means p, and of the deviations e of the steps from them.

    ``by_stage`` has the inner product of each stage's change with e. These add up to ||e||^2, as the changes add up to e.
    """

    plain: Mapping[str, float]  # ||p||^2, by array
    by_array: Mapping[str, float]  # ||e||^2
    by_stage: Mapping[str, float]

    def plus(self, other: Deviation, weight: float) -> Deviation:
        """Return the sum with ``weight`` times another."""
        sums = [defaultdict(float, part) for part in self]
        for total, part in zip(sums, other, strict=True):
            for name, square in part.items():
                total[name] += weight * square
        return Deviation(*map(dict, sums))


_NONE = Deviation({}, {}, {})


@dataclass
class _Kind:
    """Rounds in which the defence acts alike. One that is not measured counts as the mean of the measurements around it."""

    rounds: int = 0
    latest: Deviation = _NONE
    weight: float = 0.0  # of the latest measurement
    gap: float = 0.0  # the weight of the rounds since


class _Entry(NamedTuple):
    round_: int
    kind: Hashable
    weight: float
    measured: Deviation | None


class DeviationTally:
    """The deviations of the rounds since the run began or resumed. No checkpoint holds them."""

    def __init__(self) -> None:
        self.rounds = range(0)  # from the first that counts to the last
        self.logged = range(0)  # those that the log has covered
        self._kinds: dict[Hashable, _Kind] = {}
        self._earlier = _NONE  # the sum of the measurements that later ones have replaced
        self._weight = 0.0
        self._pending: _Entry | None = None

    def chance(self, kind: Hashable, unit: float) -> float:
        """Return the probability with which to measure the next round of a kind, whose updates are about ``unit`` long."""
        earlier = self._kinds.get(kind, _Kind())
        if not earlier.latest.plain or unit**2 > _HEAVY * self._weight:
            return 1.0
        number = earlier.rounds + 1
        return min(1.0, max(_LEAST_CHANCE, _ALWAYS_MEASURED / number))

    def propose(self, round_: int, kind: Hashable, unit: float, measured: Deviation | None) -> None:
        """Note a round that may yet be skipped. Its updates are about ``unit`` long, and it is ``measured`` in that unit."""
        self._pending = _Entry(round_, kind, unit**2, measured)

    def enter(self, report: RoundReport) -> None:
        """Count the proposed round if its step was taken. A round that is aggregated twice counts once."""
        entry = self._pending
        self._pending = None
        if entry is None or entry.round_ != report.round_ or report.skipped or entry.round_ in self.rounds:
            return
        kind = self._kinds.setdefault(entry.kind, _Kind())
        if entry.measured is None:
            kind.gap += entry.weight
        else:
            self._earlier = self._earlier.plus(kind.latest, kind.weight + kind.gap / 2)
            kind.latest = entry.measured
            kind.weight = entry.weight + kind.gap / 2
            kind.gap = 0.0
        kind.rounds += 1
        self._weight += entry.weight
        first = self.rounds.start if self.rounds else entry.round_
        self.rounds = range(first, entry.round_ + 1)

    @property
    def total(self) -> Deviation:
        """The estimated sum over the rounds."""
        total = self._earlier
        for kind in self._kinds.values():
            total = total.plus(kind.latest, kind.weight + kind.gap)
        return total

    def share(self, array: str | None = None) -> float:
        """Return the distance of the steps from the plain means over the length of those, in an array or the whole model."""
        total = self.total
        names = list(total.plain) if array is None else [array]
        deviation = sum(total.by_array[name] for name in names)
        if not deviation:
            return 0.0
        plain = sum(total.plain[name] for name in names)
        return math.sqrt(deviation / max(plain, _CANCELLED * self._weight))

    def line(self, suspects: OwnSuspects, *, has_broken_node: bool) -> str:
        """Return the closing line, once a round counts. Beside a broken node, it does not offer to weaken the defence."""
        when = f"In round {self.rounds[0]}"
        if len(self.rounds) > 1:
            when = f"In rounds {self.rounds[0]} to {self.rounds[-1]}"
        share = self.share()
        if share < _NEGLIGIBLE:
            return f"{when}, the defence left the steps within {_NEGLIGIBLE:.0%} of the plain weighted mean"
        total = self.total
        stage = max(total.by_stage, key=total.by_stage.__getitem__)
        array = max(total.by_array, key=total.by_array.__getitem__)
        line = (
            f"{when}, the defence moved the steps from the plain weighted mean by about {share:.0%} of that mean's length, "
            f"most of all by {printable(stage, 64)}. The largest part lies in the array '{printable(array)}', "
            f"which it moved by {self.share(array):.0%}"
        )
        setting = suspects.without_stage(stage)
        if setting is None or has_broken_node:
            return f"{line}. See {_DOCS}"
        return f"{line}. If the model is worse than FedAvg's and all sites are sound, test that stage with {setting}"

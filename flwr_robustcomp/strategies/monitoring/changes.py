"""The alarm's evidence: abnormal steps, changes in the nodes' updates, and the incident that they make.

Once a model is spoilt, sound nodes look odd too. Only the first change was made on a good model, and so is the node's own.
The thresholds are tuned on benchmarks/accuracy/rollbacks.py.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import pairwise
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, PositiveFloat

from flwr_robustcomp.strategies.monitoring.symptoms import Evidence, Move
from flwr_robustcomp.strategies.report import RoundReport

RECENT = 10
"""A change can explain trouble for so many rounds."""

_HIDDEN = 3
"""Harm can hide from a metric for so many rounds."""

_GROWTH = 2.0
_TURN = 0.5
"""An update has changed if it has grown by this factor, or turned by so much, or done half of each.

Growth is against the longer of the node's last two updates, and beyond the median node's. A turn is the fall of the cosine
between successive updates, below the lower of its last two values.
"""

_HEAVY = 1 / 3
"""Changed updates matter if they make up this share of the step, by weight times norm."""

_BYSTANDER = 1 / 3
"""A changed update with less than this share of the strongest one's pull may be chance, and its node is not named."""

_MOST_FOLLOWED = 8
_MOST_NODES = 1024
"""The directions and the norms of so many nodes are remembered."""


class Change(NamedTuple):
    """A round in which changed updates made up much of the step. It has no ``nodes`` if most nodes changed."""

    round_: int
    nodes: tuple[int, ...]
    pull: float  # the sum of their weights times their norms
    joined: bool = False  # whether the nodes are new, so that their data may simply differ

    def is_within(self, nodes: Collection[int]) -> bool:
        """Whether only some of these nodes changed."""
        return bool(self.nodes) and {*self.nodes} <= {*nodes}


class _Direction(BaseModel):
    """A sketch of a node's last update, and the cosines of its last three with the one before each."""

    sketch: tuple[Annotated[int, Field(ge=-127, le=127)], ...] = ()
    cosines: tuple[float, ...] = ()

    def after(self, sketch: tuple[int, ...]) -> _Direction:
        if len(sketch) != len(self.sketch):
            return _Direction(sketch=sketch)
        last, new = np.array([self.sketch, sketch], float)
        cosine = last @ new / max(1.0, float(np.linalg.norm(last) * np.linalg.norm(new)))
        return _Direction(sketch=sketch, cosines=(*self.cosines[-2:], cosine))

    @property
    def turn(self) -> float:
        *earlier, latest = self.cosines or (0.0,)
        return max(0.0, min(earlier, default=latest) - latest)


class ChangeWatch(BaseModel):
    """Compares each node's update with its own last ones, and keeps the `RECENT` changes. Trusted nodes are no exception."""

    model_config = ConfigDict(ser_json_inf_nan="constants")

    norms: dict[int, tuple[PositiveFloat, ...]] = {}  # each node's last two; the most recently seen nodes come last
    directions: dict[int, _Direction] = {}
    changes: list[Change] = []

    def update(self, round_: int, evidence: Evidence) -> None:
        """Follow a round's fresh replies."""
        self.changes = [change for change in self.changes if round_ - RECENT <= change.round_ < round_]
        all_moves = evidence.moves or {}
        moves = {node: all_moves[node] for node in evidence.fresh if node in all_moves}
        growths = {node: move.norm / max(self.norms[node]) for node, move in moves.items() if self.norms.get(node)}
        self._remember(moves)
        if not growths:
            return
        usual_growth = max(1.0, statistics.median_low([growths.get(node, 1.0) for node in moves]))
        changed = [node for node, growth in growths.items() if self._has_changed(node, growth / usual_growth)]
        strongest = max((moves[node].pull for node in changed), default=0.0)
        changed = [node for node in changed if moves[node].pull > _BYSTANDER * strongest]
        whole_pull = sum(move.pull for move in all_moves.values())
        if usual_growth > _GROWTH or 2 * len(changed) > len(moves):
            self.changes.append(Change(round_, (), whole_pull))
            return
        newcomers = [node for node in moves if node not in growths]
        for nodes, joined in ((changed, False), (newcomers, True)):
            pull = sum(moves[node].pull for node in nodes)
            if pull > _HEAVY * whole_pull and 2 * len(nodes) <= len(moves):
                self.changes.append(Change(round_, tuple(sorted(nodes)), pull, joined))
                return

    def _has_changed(self, node: int, growth: float) -> bool:
        turn = self.directions[node].turn if node in self.directions else 0.0
        return math.log(max(1.0, growth), _GROWTH) + turn / _TURN > 1

    def _remember(self, moves: Mapping[int, Move]) -> None:
        for node, move in sorted(moves.items(), key=lambda item: item[1].pull):
            self.norms[node] = (*self.norms.pop(node, ())[-1:], move.norm)
            if move.sketch:
                self.directions[node] = self.directions.pop(node, _Direction()).after(move.sketch)
        for node in list(self.norms)[:-_MOST_NODES]:
            del self.norms[node]
        for node in list(self.directions)[:-_MOST_FOLLOWED]:
            del self.directions[node]

    def since(self, good_round: int) -> list[Change]:
        """Return the changes that may have begun the trouble after a round that still looked good, the first one first.

        The joining of nodes is left out if those nodes have since changed too.
        """
        recent = [change for change in self.changes if change.round_ > good_round - _HIDDEN]
        changed = {node for change in recent if not change.joined for node in change.nodes}
        return [change for change in recent if not (change.joined and change.is_within(changed))]

    def may_have_spoilt(self, round_: int, nodes: Collection[int]) -> bool:
        """Whether others than these ``nodes`` changed shortly before a round."""
        return any(change.round_ < round_ and not change.is_within(nodes) for change in self.changes)


class Incident(NamedTuple):
    """A collapse. It has no ``suspects`` if the evidence is unclear, for example if it is ``widespread``."""

    good_round: int
    latest_round: int  # the last one with an alarm, or with a collapsed metric
    suspects: tuple[int, ...] = ()
    widespread: bool = False  # whether most nodes changed at once
    newcomers: tuple[int, ...] = ()  # the nodes that joined when it began

    @classmethod
    def traced(cls, round_: int, good_round: int, changes: ChangeWatch, far_out: Collection[int] = ()) -> Incident:
        """Return the incident of an alarm in a round. The replies of the nodes ``far_out`` have entered the model in it."""
        recent = changes.since(good_round)
        if far_out and all(change.round_ == round_ for change in recent):
            return cls(round_ - 1, round_, tuple(sorted(far_out)))
        if not recent:
            return cls(good_round, round_)
        first = recent[0]
        rivals = [later for later in recent if later.nodes and later.pull > first.pull and not later.is_within(first.nodes)]
        if rivals or not first.nodes:
            return cls(min(good_round, first.round_ - 1), round_, widespread=not first.nodes)
        if first.joined:
            return cls(first.round_ - 1, round_, newcomers=first.nodes)
        return cls(first.round_ - 1, round_, first.nodes)

    def lasts(self, round_: int) -> bool:
        """Whether a round is close enough to be a part of the incident."""
        return 0 <= round_ - self.latest_round <= RECENT

    def includes(self, later: Incident) -> bool:
        """Whether a ``later`` alarm is of this incident. Without suspects, a good round in between ends it."""
        return bool(self.suspects) or later.good_round <= self.latest_round

    def in_words(self, listed: Callable[[Collection[int]], str]) -> str:
        """Return the suspects and the last good round as sentences, without the last full stop."""
        if self.suspects:
            who = f"These nodes changed when the trouble began: {listed(self.suspects)}"
        elif self.newcomers:
            who = (
                f"These nodes joined when the trouble began, with a bug or just other data: {listed(self.newcomers)}. "
                "Check them, and add --without for those at fault when you go back"
            )
        elif self.widespread:
            who = "Most nodes changed at once, so first look for a common cause, such as a new release or setting"
        else:
            who = "It is unclear which node is the cause, so first check the heaviest ones and the learning rate"
        if self.good_round:
            return f"{who}. The last good round is {self.good_round}"
        return f"{who}. The last good model is the initial one"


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

"""`ChangeWatch`, which notes when a node's updates change, so that an alarm can tell a collapse's cause from its effects.

Once a model is spoilt, sound nodes look odd too. Only the first change was made on a good model, and so is the node's own.
The thresholds are tuned on benchmarks/accuracy/rollbacks.py.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, PositiveFloat

from flwr_robustcomp.strategies.monitoring.symptoms import Evidence, Move

__all__ = ["RECENT", "Change", "ChangeWatch"]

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

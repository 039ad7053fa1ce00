"""The values by which stages inform each other. Any stage may leave one, and a reader must work without it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from flwr_robustcomp.filters.similarity import Cosines

__all__ = ["Directions", "ExcusedDrops", "LoneArrays", "OutsideScores", "OwnArrays", "RelaxedLimits"]


@dataclass(frozen=True)
class Directions:
    """The cosines of a round's updates with each other, and with the last round's."""

    nodes: Sequence[int]  # the ids of the rows of ``cosines``: the nodes whose updates have a direction
    cosines: Cosines
    hindsight: Mapping[int, float]  # by node id, this round's support for its last update, in standard deviations
    dispersion: float = 1.0  # of the cosines over the run: 1 if all pairs of nodes are about equally alike, and else more
    agreement: float = 0.0  # the `Cosines.agreement` when the run began
    differing: Collection[int] = ()  # the nodes whose updates oppose this round mildly
    consistency: float = 0.0  # the `Cosines.consistency` over the run so far
    settled: bool = False  # whether the run, or a node that joined it later, began on a model that its updates only adjust


@dataclass(frozen=True)
class OutsideScores:
    """A judgement of the updates that does not come from the other nodes."""

    scores: Mapping[int, float] = field(default_factory=dict)  # by node id, in standard deviations; negative is harmful
    cleared: Collection[int] = ()  # the nodes that should keep their weight, whatever the others say


@dataclass(frozen=True)
class RelaxedLimits:
    """The permission for an update to have another shape than the majority's. Its presence is all that it says."""


@dataclass(frozen=True)
class LoneArrays:
    """The arrays that stay unchanged, because too few nodes have trained them."""

    trainers: Mapping[str, list[int]]  # by array name, the ids of these nodes


@dataclass(frozen=True)
class OwnArrays:
    """The arrays that a few nodes may train by themselves, so that the majority's values in them are no standard."""

    indices: frozenset[int] = frozenset()  # into `Survivors.array_names`


@dataclass(frozen=True)
class ExcusedDrops:
    """The nodes whose drop says nothing about their data, so that it should raise no finding."""

    nodes: frozenset[int] = frozenset()

    def including(self, nodes: Collection[int]) -> ExcusedDrops:
        """Return a copy with more nodes."""
        return ExcusedDrops(self.nodes.union(nodes))

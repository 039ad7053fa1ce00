"""`Witnesses`, the sample of a round's updates and coordinates on which directions are compared."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.defence.buffers import Buffers
from flwr_robustcomp.defence.packed_updates import PackedUpdates, Stratum, cosines_with_witnesses, draw_blocks
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.similarity import Cosines
from flwr_robustcomp.randomness import generator

MOST_WITNESSES = 32
MOST_ENTRIES = 1 << 20


@dataclass(frozen=True)
class Witnesses:
    """The m updates of a round that have a direction, and the w of them with which each is compared."""

    nodes: list[int]
    updates: PackedUpdates  # at unit length
    attackers: int  # among the m
    rows: npt.NDArray[np.intp]  # (w,)
    strata: Sequence[Stratum]  # the coordinates to read
    dimension: int  # about their number

    @classmethod
    def draw(
        cls,
        survivors: Survivors,
        stage: Stage,
        count: int = MOST_WITNESSES,
        entries: int = MOST_ENTRIES,
        sketch: int | None = None,
    ) -> Witnesses | None:
        """Draw a stage's secret sample; None if too few nodes have moved to outvote one. `Comparison` explains the limits."""
        round_ = survivors.round_
        if not survivors.expected(stage.trim):
            return None
        nodes, updates = unit_updates(survivors)
        attackers = min(survivors.expected(stage.trim), (len(nodes) - 1) // 2)
        if attackers < 1:
            return None
        rng = generator(survivors.context.seed, stage.name, round_=round_.number)
        rows = np.sort(rng.permutation(len(nodes))[:count])
        coordinates = sketch or entries // len(rows)
        moving = survivors.array_norms.max(axis=0) > 0
        strata = draw_blocks(round_.folding.folded_shapes, moving, coordinates, rng, len(nodes))
        return cls(nodes, updates, attackers, rows, strata, min(round_.folding.dimension, coordinates))

    def cosines(self) -> Cosines:
        """Return the cosines of this round's updates with the witnesses."""
        (present,) = cosines_with_witnesses([self.updates], self.rows, self.strata)
        return self._labelled(self.nodes, present)

    def cosines_beside(self, nodes: Sequence[int], updates: PackedUpdates) -> tuple[Cosines, Cosines | None]:
        """Return the `cosines`, and those of an earlier round's ``updates``. The witnesses are decoded once for both.

        Below one bit, two rounds can be compared only in the arrays whose folds have not changed. These must hold most of
        the weights, because honest nodes can oppose each other by chance in a head and some biases.
        """
        overlaps = self.updates.folding.overlaps(updates.folding)
        strata = [stratum for stratum in self.strata if overlaps[stratum.array] > 0]
        if 2 * self._weights_in(strata) <= self._weights_in(self.strata):
            return self.cosines(), None
        present, past = cosines_with_witnesses([self.updates, updates], self.rows, strata)
        if len(strata) == len(self.strata):
            return self._labelled(self.nodes, present), self._labelled(nodes, past)
        return self.cosines(), self._labelled(nodes, past)

    def _weights_in(self, strata: Sequence[Stratum]) -> int:
        arrays = {stratum.array for stratum in strata}
        return sum(math.prod(self.updates.layout.shapes[array]) for array in arrays)

    def lone_among(self, group: npt.NDArray[np.bool_]) -> set[int]:
        """Return the nodes of a mask, shape (m,), whose cosines with the rest of it are at most 1/2. Up to w are tested."""
        rows = np.flatnonzero(group)[: len(self.rows)]
        cosines = replace(self, rows=rows).cosines()
        is_alike = (cosines.values > 1 / 2) & ~cosines.same_node  # (m, tested)
        return {self.nodes[row] for row in rows[~is_alike[group].any(axis=0)]}

    def _labelled(self, senders: Sequence[int], values: Matrix) -> Cosines:
        same_node = np.equal.outer(np.array(senders, np.uint64), np.array(self.nodes, np.uint64)[self.rows])
        trim = min(math.ceil(self.attackers * len(self.rows) / len(self.nodes)), (len(self.rows) - 1) // 2)
        return Cosines(values, same_node, trim, self.dimension)


def unit_updates(survivors: Survivors, *, with_trusted: bool = False) -> tuple[list[int], PackedUpdates]:
    """Return the nodes whose updates have a direction, and these updates as clipped so far, scaled to unit length."""
    round_ = survivors.round_
    factors = survivors.factors / np.sqrt(round_.folding.gains)  # or the noise of folded arrays would outweigh the others
    buffers = survivors.note(Buffers)
    if buffers is not None:
        factors[:, buffers.indices] = 0
    norms = np.hypot.reduce(round_.array_norms() * factors, axis=1)
    shortest = math.sqrt(np.finfo(f"f{round_.layout.working_dtype.itemsize}").tiny)
    compared = (norms > shortest) & (survivors.shares > 0)
    if survivors.updates.weights is not None and not with_trusted:
        compared &= ~survivors.updates.weights.trusted  # these are often unusual, and would hide an attacker
    rows = np.flatnonzero(compared)
    updates = [round_.updates[i] for i in rows.tolist()]
    payloads = [update.payloads for update in updates]
    packed = PackedUpdates(round_.layout, round_.spans, payloads, factors[rows] / norms[rows, None])
    return [update.node_id for update in updates], packed

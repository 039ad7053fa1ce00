"""`Sizes`, the first stage of the defence, which weights every update by its node's example count."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.weights import Weights, capped, explained_lengths, weight_budget
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.filtering import LONGEST, WeightedUpdates, Weighting, federation_sizes
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.state import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["Sizes"]


@dataclass(frozen=True)
class Sizes(Stage):
    """Weight the updates by example counts: those that the operator declares in the ``roster``, or else those reported.

    Let t be the expected number of attackers. With the ``weighting`` "vouched", a reported count is limited to the (t + 1)-th
    largest, which is at most an honest count, and any t nodes' joint weight is `capped` at 45 %. With "examples" it is used in
    full, but above that limit it may grow only by the factor ``growth`` per reply. In both modes the filters may drop any t
    nodes, however large their counts. A trusted node's count is never limited.

    With declared sizes, t attackers among m updates mean t/m of the weight of all ``connected`` nodes, not of the round's.
    Under sampling, or while a large node is late, one Byzantine node can hold most of a round's weight.
    """

    weighting: Weighting = "equal"
    roster: Roster = field(default_factory=Roster)
    connected: Sequence[int] = ()
    explains_lengths: bool = True
    growth: float = 1.1

    name: ClassVar[str] = "sizes"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Compute the updates' weights. With "examples" weighting, the state holds the last count used for each node."""
        round_, roster, norms = survivors.round_, self.roster, survivors.updates.norms
        nodes, trim = round_.nodes, survivors.expected(self.trim)
        trusted = np.array([roster[node].trusted for node in nodes])
        believed = trusted | (self.weighting == "examples" or bool(roster.smallest))
        budget = np.inf
        if self.weighting == "examples":
            sizes = np.array([roster.weight(update.node_id, update.weight) for update in round_.updates], float)
            fixed = trusted | [roster[node].examples is not None for node in nodes]
            sizes, state = self._without_jumps(sizes, fixed, nodes, trim, state)
        elif self.weighting == "vouched" and not roster.smallest:
            sizes = np.array([update.weight for update in round_.updates])
            sizes[sizes == 0] = np.median(sizes[sizes > 0]) if sizes.any() else 1  # these nodes report no size
            sizes = capped(np.where(trusted, sizes, np.minimum(sizes, np.sort(sizes)[-1 - trim])), trim, trusted)
        else:
            federation = federation_sizes([*self.connected, *nodes], roster)
            sizes = np.array([federation[node] for node in nodes], float)
            budget = weight_budget(self.trim / len(nodes), federation.values()) * sum(federation.values()) / sizes.sum()
        updates = WeightedUpdates(nodes, norms, np.ones_like(norms), sizes, believed)
        if trusted.any() or np.ptp(sizes):
            updates = replace(updates, weights=Weights(np.maximum(sizes / sizes.sum(), np.finfo(float).tiny), trusted, budget))
            if believed.all() and self.explains_lengths:
                updates = replace(updates, scales=explained_lengths(np.minimum(norms, LONGEST), sizes))
        return replace(survivors, updates=updates), state

    def _without_jumps(self, sizes: Matrix, fixed: Any, nodes: Sequence[int], trim: int, state: Any) -> tuple[Matrix, Any]:
        """Limit how fast each node's example count grows, unless the mask ``fixed`` exempts it; return counts and state."""
        known = ids_from_bytes(state["nodes"]) if state else []
        last = dict(zip(known, state.get("sizes", ()), strict=True))
        limits = np.maximum(np.sort(sizes)[-1 - trim], [self.growth * last.get(node, np.inf) for node in nodes])
        sizes = np.where(fixed, sizes, np.minimum(sizes, limits))
        last |= zip(nodes, sizes.tolist(), strict=True)
        return sizes, {"nodes": ids_to_bytes(last), "sizes": np.array([*last.values()])}

    def load(self, records: RecordDict) -> Any:
        """Load and validate the last example counts from a checkpoint, which stores each node id as eight bytes."""
        count = np.size((state := super().load(records)).get("sizes"))
        return self.checked(state, nodes=(count, 8), sizes=(count,))

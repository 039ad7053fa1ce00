"""`LengthScreen`, the stage that drops updates of implausible norm before any filter runs."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.length import length_limit
from flwr_robustcomp.filters.weights import relative_sizes
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, LONGEST
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["LengthScreen", "claimed_sizes", "overlong"]


@dataclass(frozen=True)
class LengthScreen(Stage):
    """Drop updates whose norm exceeds ``factor`` times the median; without a factor, only those that would overflow.

    Two nodes have no honest majority, so for them ``factor_of_two``, if given, applies instead and catches only divergence.

    ``lenient`` is set if a later stage clips norms. It then uses the largest median so far, so nodes that keep training
    are not dropped when others stop. An update whose norm is explained by its node's example count passes, to be clipped.

    ``deferred`` is set if a later stage drops the long updates, once it knows their directions. The screen then sets the limit
    as usual, but drops only beyond ``factor_of_two``.
    """

    factor: float | None = 5.0
    factor_of_two: float | None = 100.0
    lenient: bool = False
    deferred: bool = False

    name: ClassVar[str] = "length-screen"

    def factor_for(self, nodes: int) -> float | None:
        """Return the multiple of the median norm above which a round of ``nodes`` drops updates; None for no limit."""
        return self.factor_of_two if self.factor and self.factor_of_two and nodes < FEWEST_DEFENDED else self.factor

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop updates whose norm is far above the median. If ``lenient``, the state keeps the highest cut-off so far."""
        updates, factor = survivors.updates, self.factor_for(survivors.asked)
        lengths = updates.lengths
        # The server has shortened the stand-ins, so only their full norms say how long an honest update is.
        full = np.maximum(lengths, [survivors.round_.full_norms.get(node, 0.0) for node in updates.nodes] / updates.scales)
        limit = math.inf if factor is None else length_limit(full, survivors.budget.expected(self.trim), factor)
        if self.lenient and factor is not None:
            limit = max(limit, float(state.get("limit", 0)))
            state = {"limit": np.array(limit)} if survivors.asked >= FEWEST_DEFENDED and limit < LONGEST else state
        cutoff = limit
        if self.deferred and factor and self.factor_of_two:
            cutoff = limit * self.factor_of_two / factor
        stopped = overlong(survivors, cutoff, by_claims=self.lenient)
        stopped |= np.maximum(updates.norms, lengths) > LONGEST
        return replace(survivors, limit=limit).without([updates.nodes[i] for i in np.flatnonzero(stopped)], self.name), state

    def load(self, records: RecordDict) -> Any:
        """Load and validate the checkpointed cut-off: the highest norm limit for updates in any round so far."""
        return self.checked(super().load(records), limit=())


def overlong(survivors: Survivors, limit: float, *, by_claims: bool) -> Mask:
    """Mark the updates over ``limit`` whose sizes do not explain that. With ``by_claims``, reported sizes count."""
    updates = survivors.updates
    lengths, weights = updates.lengths, updates.weights
    stopped = (lengths > limit) & (True if weights is None else ~weights.trusted)
    # A node takes at most as many more steps as it has more examples. The fit of lengths to sizes may be flatter than that.
    # Only the nodes that pass set the median size. Otherwise a short update with a huge claim would shift both medians.
    if by_claims and not updates.believed.all():
        stopped &= lengths / relative_sizes(claimed_sizes(survivors), ~stopped) > limit
    elif weights is not None and (weights.by_count or not weights.may_drop(np.flatnonzero(stopped).tolist())):
        stopped &= updates.norms / relative_sizes(weights.shares, ~stopped) > limit
    return stopped


def claimed_sizes(survivors: Survivors) -> Matrix:
    """Return the example count that each node reports, or 1 if it reports none; shape (m,)."""
    return np.array([update.weight or 1.0 for update in survivors.round_.updates])

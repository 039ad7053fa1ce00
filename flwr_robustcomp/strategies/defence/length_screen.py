"""`LengthScreen`, the stage that drops updates of implausible norm before any filter runs."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.filters.length import length_limit
from flwr_robustcomp.filters.weights import relative_sizes
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, LONGEST
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["LengthScreen", "overlong", "without_overflows"]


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
        if self.factor and self.factor_of_two and nodes < FEWEST_DEFENDED:
            return self.factor_of_two
        return self.factor

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop updates whose norm is far above the median. If ``lenient``, the state keeps the highest cut-off so far."""
        factor = self.factor_for(survivors.asked)
        if factor is None:
            return without_overflows(survivors), state
        limit = length_limit(survivors.full_lengths, survivors.budget.expected(self.trim), factor)
        if self.lenient:
            limit = max(limit, float(state.get("limit", 0)))
            has_majority = survivors.asked >= FEWEST_DEFENDED
            if has_majority and limit < LONGEST:
                state = {"limit": np.array(limit)}
        cutoff = limit
        if self.deferred and self.factor_of_two:
            cutoff = limit * self.factor_of_two / factor
        dropped = overlong(survivors, cutoff, by_claims=self.lenient) | _overflowing(survivors)
        return _without(replace(survivors, limit=limit), dropped), state

    def load(self, records: RecordDict) -> Any:
        """Load and validate the checkpointed cut-off: the highest norm limit for updates in any round so far."""
        return self.checked(super().load(records), limit=())


def overlong(survivors: Survivors, limit: float, *, by_claims: bool) -> Mask:
    """Mark the updates over ``limit`` whose sizes do not explain that. With ``by_claims``, reported sizes count."""
    updates = survivors.updates
    weights = updates.weights
    marked = updates.lengths > limit
    if weights is not None:
        marked &= ~weights.trusted
    # A node takes at most as many more steps as it has more examples. The fit of lengths to sizes may be flatter than that.
    # Only the nodes that pass set the median size. Otherwise a short update with a huge claim would shift both medians.
    if by_claims and not updates.believed.all():
        return marked & (updates.lengths / relative_sizes(survivors.claimed_sizes, ~marked) > limit)
    if weights is None:
        return marked
    sizes_may_explain = weights.by_count or not weights.may_drop(np.flatnonzero(marked).tolist())
    if sizes_may_explain:
        return marked & (updates.norms / relative_sizes(weights.shares, ~marked) > limit)
    return marked


def without_overflows(survivors: Survivors) -> Survivors:
    """Drop the updates that are too long to compute with, in the length screen's name."""
    return _without(survivors, _overflowing(survivors))


def _overflowing(survivors: Survivors) -> Mask:
    updates = survivors.updates
    return np.asarray(np.maximum(updates.norms, updates.lengths) > LONGEST)


def _without(survivors: Survivors, dropped: Mask) -> Survivors:
    return survivors.without([*compress(survivors.round_.nodes, dropped)], LengthScreen.name)

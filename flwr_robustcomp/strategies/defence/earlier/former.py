"""The stages of release 0.3.0 that have changed since. A run that began with them keeps them."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from flwr_robustcomp.filters.weights import weight_budget
from flwr_robustcomp.strategies.defence.earlier.clipping import CoordinateClipping
from flwr_robustcomp.strategies.defence.sizes import Sizes
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["StrictCoordinateClipping", "former_stage"]


@dataclass(frozen=True)
class StrictCoordinateClipping(CoordinateClipping):
    """Coordinate clipping whose ranges have no minimum width. It stalls rows that most nodes move by weight decay alone."""

    name: ClassVar[str] = "strict-coordinate-clipping"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Choose the same trim and margin as `CoordinateClipping`."""
        survivors, state = super().__call__(survivors, state)
        clipping = survivors.coordinate_clipping
        return replace(survivors, coordinate_clipping=clipping and replace(clipping, strict=True)), state


@dataclass(frozen=True)
class _ClaimsAsDeclared(Sizes):
    """Treat reported sizes like declared ones: they may jump, and t attackers mean t/m of the connected nodes' weight."""

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        survivors, _ = super().__call__(survivors, {})
        if (updates := survivors.updates).weights is None:
            return survivors, state
        mean = statistics.fmean(update.weight for update in survivors.round_.updates)
        sizes = [*updates.sizes, *(self.roster.weight(node, mean) for node in sorted({*self.connected} - {*updates.nodes}))]
        budget = weight_budget(self.trim / len(updates.nodes), sizes) * sum(sizes) / updates.sizes.sum()
        return replace(survivors, updates=replace(updates, weights=replace(updates.weights, budget=budget))), state


def former_stage(stage: Stage) -> Stage:
    """Return the stage that release 0.3.0 ran in the place of this one."""
    if type(stage) is CoordinateClipping:
        return StrictCoordinateClipping(**vars(stage))
    if type(stage) is Sizes and stage.weighting == "examples":
        return _ClaimsAsDeclared(**vars(stage))
    return stage

"""The leniency of release 0.7.0. A run that began with it keeps it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any

import numpy as np

from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen, overlong
from flwr_robustcomp.strategies.defence.leniency import Leniency
from flwr_robustcomp.strategies.defence.notes import Directions, RelaxedLimits
from flwr_robustcomp.strategies.defence.stage import Excuse
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["FirstRoundLeniency"]


@dataclass(frozen=True)
class FirstRoundLeniency(Leniency):
    """Relax the limits only if the nodes agreed in the first round, and so hardly ever on a trained model."""

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop the overlong updates, except those that are clipped and point the others' way. Then relax the limits."""
        dropped = set(compress(survivors.round_.nodes, overlong(survivors, survivors.limit, by_claims=True)))
        directions = survivors.directions
        if dropped and directions is not None:
            ordinary = np.array([node not in dropped for node in directions.nodes])
            agreeing = set(compress(directions.nodes, directions.cosines.follow(ordinary, undirected=True)))
            dropped -= agreeing.intersection(survivors.norm_factors)
        return super().__call__(survivors.without(dropped, LengthScreen.name), state)

    def length_excuses(self, state: Any) -> Collection[Excuse]:
        """Return none, because this stage judges the overlong updates itself."""
        return ()

    def _relaxed(self, survivors: Survivors, directions: Directions) -> Survivors:
        gain = max(1.0, self.most_gain / directions.dispersion)
        directions = replace(directions, differing=directions.differing_by_agreement, settled=False)
        return replace(survivors, directions=directions).restored(gain).with_note(RelaxedLimits())

    def _is_consistent(self, round_: Round, directions: Directions) -> bool:
        return False

"""`Leniency`, the default stage that lets a site with other inputs count, where the updates are not mostly noise."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.defence.context import Directions
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen, overlong
from flwr_robustcomp.strategies.defence.stage import Stage, tuned
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["Leniency"]


@dataclass(frozen=True)
class Leniency(Stage):
    """Relax the limits if most nodes agreed when the run began. Without this stage, the defence is strict.

    A site with another scanner moves other weights than the rest, and its update stays long while theirs shrink. Limits that
    follow the majority take nearly all of it. Where the updates agree, honest nodes push back against harm, so `Reputation` can
    do those limits' work. `CoordinateLimit` and `Overreach` are then off, `Reputation` excuses mild opposition, and a clipped
    update regains in weight what it lost in length. The mean keeps all its bounds on norms, and the cap on weights still holds.
    Running statistics move from the nodes' median towards their mean, within the honest range.

    In any run, this stage drops the updates beyond the length screen's limit, unless they point the majority's way. So a site
    that trains for more epochs is only clipped. It also lowers the weight of up to t nodes that return the model unchanged.

    Parameters
    ----------
    agreement : float
        The least `Directions.agreement` among IID nodes. It grows to twice that with the root of the heterogeneity, because
        scattered cosines blunt `Reputation`. It is twice that under running statistics, which hide harm from the honest nodes.
    most_gain : float
        The largest factor on the weight of a clipped update. It is divided by the heterogeneity, because among non-IID nodes
        the clipping radius already allows for a site that differs. An unchanged model's weight is divided by it.
    """

    agreement: float = tuned(0.2, least=0, most=1)
    most_gain: float = tuned(3.0, least=1)

    name: ClassVar[str] = "leniency"
    screens_lengths: ClassVar[bool] = True
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop the overlong updates that go their own way, and relax the limits for the others."""
        survivors = _without_overlong(survivors)
        survivors = self._discount_idle(survivors)
        directions = survivors.directions
        if directions is None or directions.agreement < self.needed_agreement(survivors.round_, directions):
            return survivors, state
        gain = max(1.0, self.most_gain / directions.heterogeneity)
        return replace(survivors.restored(gain), lenient=True), state

    def needed_agreement(self, round_: Round, directions: Directions) -> float:
        """Return the least agreement at which a round is lenient."""
        if round_.has_statistics:
            return 2 * self.agreement
        return math.sqrt(directions.heterogeneity) * self.agreement

    def _discount_idle(self, survivors: Survivors) -> Survivors:
        """Lower the weight of a few zero updates, which only slow the others down. Believed sizes stay.

        Dropping them would use up the t drops of the later stages, and so shield an attacker. More than t include an honest
        node that has stopped, and then the nodes that still move may be the attackers.
        """
        idle = survivors.full_norms == 0
        if np.count_nonzero(idle) > survivors.expected(self.trim):
            return survivors
        nodes = compress(survivors.round_.nodes, idle & ~survivors.updates.believed)
        return survivors.weighted(dict.fromkeys(nodes, 1 / self.most_gain), self.name)


def _without_overlong(survivors: Survivors) -> Survivors:
    """Drop the updates beyond the length screen's limit, except those that are clipped and have half of the median support."""
    dropped = set(compress(survivors.round_.nodes, overlong(survivors, survivors.limit, by_claims=True)))
    directions = survivors.directions
    if directions is not None:
        support = directions.cosines.support
        agreeing = set(compress(directions.nodes, support > abs(np.median(support)) / 2))
        dropped -= agreeing.intersection(survivors.norm_factors)
    if not dropped:
        return survivors
    return survivors.without(dropped, LengthScreen.name)

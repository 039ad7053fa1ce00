"""`Leniency`, the default stage that lets a site with other inputs count, where the updates are not mostly noise."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.strategies.core.next_model import new_buffers
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen, overlong
from flwr_robustcomp.strategies.defence.notes import Directions, RelaxedLimits
from flwr_robustcomp.strategies.defence.stage import Notice, Stage, tuned
from flwr_robustcomp.strategies.defence.survivors import Survivors
from flwr_robustcomp.strategies.nodes.symptoms import Evidence

__all__ = ["Leniency"]


@dataclass(frozen=True)
class Leniency(Stage):
    """Relax the limits if most nodes agreed when the run began, so that a site with another scanner still counts.

    Such a site moves other weights than the rest, and its update stays long while theirs shrink. Limits that follow the
    majority take nearly all of it. Where the updates agree, honest nodes push back against harm, so `Reputation` can do those
    limits' work. With h the `Directions.heterogeneity`, a round is lenient if

        Directions.agreement >= agreement sqrt(h),

    because scattered cosines blunt `Reputation`. Under running statistics, which hide harm from the honest nodes, the right
    side is 2 ``agreement``. In a lenient round:

    - The later stages get the note `RelaxedLimits`.
    - An update that was shortened to the share s gains the factor min(1 / s, most_gain / h) in weight, and at least 1. The mean
      keeps all its bounds on norms, and the cap on weights still holds.
    - Running statistics move from the nodes' median towards their mean, within the honest range.

    In any round, this stage drops the updates beyond the length screen's limit, unless they point the majority's way. So a site
    that trains for more epochs is only clipped. It also lowers the weight of up to t nodes that return the model unchanged.

    Parameters
    ----------
    agreement : float
        The least median cosine in the first round, among IID nodes.
    most_gain : float
        The largest factor on the weight of a clipped update. It is divided by h, because among non-IID nodes the clipping
        radius already allows for a site that differs. An unchanged model's weight is divided by it.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import Leniency, NormLimit
    >>> updates = np.ones((10, 5))
    >>> updates[0] *= 2
    >>> for stages in ([NormLimit()], [NormLimit(), Leniency()]):
    ...     aggregate = Aggregator(trim=1, filters=stages)
    ...     _ = aggregate(updates)
    ...     print(round(aggregate.weights[0] / aggregate.weights[1], 2))
    0.5
    1.0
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
        return survivors.restored(gain).with_note(RelaxedLimits()), state

    def needed_agreement(self, round_: Round, directions: Directions) -> float:
        """Return the least agreement at which a round is lenient."""
        if round_.has_statistics:
            return 2 * self.agreement
        return math.sqrt(directions.heterogeneity) * self.agreement

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, evidence: Evidence) -> Outcome:
        """Set the running statistics of a lenient round. Their median would ignore a site that differs."""
        if RelaxedLimits not in survivors.notes or outcome.buffers is not None or not round_.has_statistics:
            return outcome
        trim = max(survivors.context.trim, 1)
        return replace(outcome, buffers=new_buffers(round_.updates, round_.layout, round_.model, outcome.weights, trim=trim))

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Say whether the run is lenient, and what that costs."""
        directions = survivors.directions
        if directions is None:
            return ()
        if RelaxedLimits in survivors.notes:
            topic = "lenient"
            cost = "It keeps a site whose inputs differ, but lets backdoors in"
        else:
            topic = "not lenient"
            cost = "It may hold back a site whose inputs differ"
        needed = self.needed_agreement(survivors.round_, directions)
        reason = f"its agreement is {directions.agreement:.2f}, and {needed:.2f} is needed"
        return [Notice(topic, f"The run is {topic}: {reason}. {cost} (docs/aggregation.md#sites-that-differ)", logging.INFO)]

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
    """Drop the updates beyond the length screen's limit, except those that are clipped and point the others' way."""
    dropped = set(compress(survivors.round_.nodes, overlong(survivors, survivors.limit, by_claims=True)))
    directions = survivors.directions
    if dropped and directions is not None:
        ordinary = np.array([node not in dropped for node in directions.nodes])
        agreeing = set(compress(directions.nodes, directions.cosines.follow(ordinary)))
        dropped -= agreeing.intersection(survivors.norm_factors)
    if not dropped:
        return survivors
    return survivors.without(dropped, LengthScreen.name)

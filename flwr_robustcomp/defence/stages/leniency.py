"""`Leniency`, the default stage that lets a site with other inputs count, where the updates are not mostly noise."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import compress
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from flwr_robustcomp.defence.measurements import Notice
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import Arrays, Stage, tuned
from flwr_robustcomp.defence.sums import new_buffers
from flwr_robustcomp.defence.survivors import Directions, Excuse, RelaxedLimits, Survivors
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.similarity import AGREEING

_STATISTICS_FACTOR = 2.0
"""The factor on the agreement that a model with running statistics needs."""

_LEAST_CONSISTENCY = 1 / 2
"""The median cosine with its last update from which a node counts as repeating itself."""

_SKEWED_AGREEMENT = 1 / 2
"""Below this share of the agreement that IID nodes need, dispersed nodes count as hardly sharing a label."""


@dataclass(frozen=True)
class Leniency(Stage):
    """Relax the limits where the updates are not mostly noise, so that a site with a feature shift still counts.

    Such a site moves other weights than the rest, and its update stays long while theirs shrink. Limits that follow the
    majority take nearly all of it. Where honest nodes push back against harm, `Reputation` can do those limits' work. With h
    the `Directions.dispersion`, a round is lenient if

        Directions.agreement >= agreement sqrt(h),

    because scattered cosines blunt `Reputation`. Under running statistics, which hide harm from the honest nodes, the right
    side is 2 ``agreement``.

    On a trained model the nodes no longer agree. So a round is also lenient if `Directions.consistency` reaches that threshold
    and 1/2, unless there are running statistics or h leaves no gain, as defined below. Nodes that hardly share a label look
    the same from scratch. So unless the run is `Directions.settled`, this also needs half of ``agreement``, or h = 1, as among
    sites that each train their own rows of an embedding.

    In a lenient round:

    - The later stages get the note `RelaxedLimits`.
    - An update that was shortened to the share s gains the factor min(1 / s, most_gain + 1 - h) in weight, and at least 1. The
      mean keeps all its bounds on norms, and the cap on weights still holds.
    - Running statistics move from the nodes' median towards their mean, within the honest range.

    Parameters
    ----------
    agreement : float
        The least median cosine in the first round, among IID nodes.
    most_gain : float
        The largest factor on the weight of a clipped update. It falls as h grows, because among non-IID nodes the clipping
        radius already allows for a site that differs. Unless `IdleDiscount` has a share of its own, it takes the inverse.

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

    agreement: float = tuned(AGREEING, least=0, most=1)
    most_gain: float = tuned(3.0, least=1)
    idle_share: float | None = field(default=None, repr=False, kw_only=True)  # set by stages.idle-discount

    name: ClassVar[str] = "leniency"
    reads_directions: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        share = self.idle_share
        is_share = share is None or (isinstance(share, int | float) and 0 <= share <= 1)
        require(is_share, f"idle_share of {self.name!r}", share, "in [0, 1]")

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Relax the limits. The state says whether that was done, for `length_excuses`."""
        directions = survivors.directions
        if directions is None:
            return survivors, state
        agrees = directions.agreement >= self.needed_agreement(survivors.round_, directions)
        is_lenient = agrees or self._is_consistent(survivors.round_, directions)
        if is_lenient:
            survivors = self._relaxed(survivors, directions)
        if isinstance(state, dict):  # a subclass may have a state of its own kind
            state = {**state, "admits": np.array(float(is_lenient))}
        return survivors, state

    def load(self, records: Arrays) -> Any:
        """Load and validate the state."""
        state = super().load(records)
        self.finite({name: state[name] for name in ("admits",) if name in state}, admits=())
        return state

    def length_excuses(self, state: Any) -> Collection[Excuse]:
        """Excuse a new site too after a lenient round."""
        if isinstance(state, dict) and state.get("admits"):
            return {"direction", "new site"}
        return {"direction"}

    def needed_agreement(self, round_: Round, directions: Directions) -> float:
        """Return the least agreement at which a round is lenient."""
        if round_.has_statistics:
            return _STATISTICS_FACTOR * self.agreement
        return math.sqrt(directions.dispersion) * self.agreement

    @property
    def idle_discount(self) -> IdleDiscount:
        """The stage that runs before this one."""
        if self.idle_share is None:
            return IdleDiscount(self.trim, 1 / self.most_gain)
        return IdleDiscount(self.trim, self.idle_share)

    def _gain(self, directions: Directions) -> float:
        """Return the largest factor on the weight of a clipped update in this round."""
        return max(1.0, self.most_gain + 1 - directions.dispersion)

    def _relaxed(self, survivors: Survivors, directions: Directions) -> Survivors:
        return survivors.restored(self._gain(directions)).with_note(RelaxedLimits())

    def _is_consistent(self, round_: Round, directions: Directions) -> bool:
        if round_.has_statistics or self._gain(directions) == 1:
            return False
        if self._has_label_skew(directions) and not directions.settled:
            return False
        return directions.consistency >= max(_LEAST_CONSISTENCY, self.needed_agreement(round_, directions))

    def _has_label_skew(self, directions: Directions) -> bool:
        """Whether the nodes hardly share a label. They push back too little against wrong labels to do without the limits."""
        return directions.dispersion > 1 and directions.agreement < _SKEWED_AGREEMENT * self.agreement

    def next_buffers(self, round_: Round, survivors: Survivors, outcome: Outcome) -> Mapping[str, Tensor] | None:
        """Return the running statistics of a lenient round. Their median would ignore a site that differs."""
        if RelaxedLimits not in survivors.notes or outcome.buffers is not None or not round_.has_statistics:
            return None
        return new_buffers(round_.updates, round_.layout, round_.model, outcome.weights, trim=max(survivors.context.trim, 1))

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Say whether the run is lenient, and what that costs."""
        directions = survivors.directions
        if directions is None:
            return ()
        needed = self.needed_agreement(survivors.round_, directions)
        reason = f"its agreement is {directions.agreement:z.2f}, and {needed:.2f} is needed"
        topic = "not lenient"
        cost = "It may hold back a site whose inputs differ"
        if RelaxedLimits in survivors.notes:
            topic = "lenient"
            cost = "It usually keeps a site whose inputs differ"
            if directions.agreement < needed:
                reason = f"its nodes repeat their own updates, with a consistency of {directions.consistency:.2f}"
        elif directions.consistency >= _LEAST_CONSISTENCY and not survivors.round_.has_statistics:
            reason += ". Its nodes repeat their own updates, but differ too much"
        elif not survivors.round_.has_statistics:
            reason += ", unless each node comes to repeat its own update"
        return [Notice(topic, f"The run is {topic}: {reason}. {cost} (docs/guide/defence.md#sites-that-differ)", logging.INFO)]


@dataclass(frozen=True)
class IdleDiscount(Stage):
    """Leave a few zero updates, which only slow the others down, a ``share`` of their weight. It comes with `Leniency`.

    Dropping them would use up the t drops of the later stages, and so shield an attacker. More than t include an honest node
    that has stopped, and then the nodes that still move may be the attackers.
    """

    share: float = tuned(1.0, least=0, most=1)

    name: ClassVar[str] = "idle-discount"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Weight the updates, except those whose sizes are believed. Reports name the stage that a user can remove."""
        idle = survivors.full_norms == 0
        if np.count_nonzero(idle) > survivors.expected(self.trim):
            return survivors, state
        nodes = compress(survivors.round_.nodes, idle & ~survivors.updates.believed)
        return survivors.weighted(dict.fromkeys(nodes, self.share), Leniency.name), state

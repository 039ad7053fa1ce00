"""`Lookalikes` and `LookalikeScreen`, the stages that act against colluders."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.defence.stage import Stage, tuned
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.filters.base import shortening


@dataclass(frozen=True)
class Lookalikes(Stage):
    """Lower the weight of updates that deviate from the mean together, as those of colluders do.

    Let r_ij be the correlation of the deviations of two unit updates from the mean direction. Update i has

        k_i = 1 + sum over j != i of max(0, r_ij)^2

    lookalikes, and keeps min(1, a / k_i)^2 of its weight. The allowance a is ``margin`` times the median count, or the
    (t + 2)-th largest if that is more: so large a group is more than the t attackers and a node that they imitate.

    Parameters
    ----------
    margin : float
        The multiple of the median count that costs no weight.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import Lookalikes
    >>> updates = np.eye(10)
    >>> updates[:2] = updates[0]  # nodes 0 and 1 collude
    >>> aggregate = Aggregator(trim=2, filters=[Lookalikes()])
    >>> _ = aggregate(updates)
    >>> round(aggregate.weights[0] / aggregate.weights[9], 1)
    0.3
    """

    margin: float = tuned(1.1, least=1)

    name: ClassVar[str] = "lookalikes"
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Weight the updates."""
        return survivors.weighted(self._factors(survivors), self.name), state

    def _factors(self, survivors: Survivors) -> dict[int, float]:
        directions = survivors.directions
        if directions is None:
            return {}
        counts = directions.cosines.lookalikes()
        trim = min(survivors.expected(self.trim), (len(counts) - 1) // 2)
        allowed = max(self.margin * float(np.median(counts)), float(np.sort(counts)[-2 - trim]))
        factors = shortening(counts, allowed) ** 2
        return dict(zip(directions.nodes, factors.tolist(), strict=True))


@dataclass(frozen=True)
class LookalikeScreen(Lookalikes):
    """Drop colluders. This is the strict form of `Lookalikes`, because a lower weight only delays a backdoor.

    Of the updates to which `Lookalikes` would leave less than ``least`` of their weight, up to t get none. Honest nodes seldom
    fall that low, unless a few share classes that the others lack.

    Parameters
    ----------
    margin : float
        As in `Lookalikes`.
    least : float
        The share of its weight below which an update is dropped.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import LookalikeScreen
    >>> updates = np.eye(10)
    >>> updates[:2] = updates[0]  # nodes 0 and 1 collude
    >>> aggregate = Aggregator(trim=2, filters=[LookalikeScreen()])
    >>> _ = aggregate(updates)
    >>> [node for node, weight in aggregate.weights.items() if weight == 0]
    [0, 1]
    """

    least: float = tuned(0.5, least=0, most=1)

    name: ClassVar[str] = "lookalike-screen"

    def _factors(self, survivors: Survivors) -> dict[int, float]:
        factors = super()._factors(survivors)
        suspects = survivors.suspects({node: self.least - factor for node, factor in factors.items()}, self.trim)
        return factors | dict.fromkeys(suspects, 0.0)

"""`Overreach`, the stage that drops the updates that clipping changes most."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.defence.stage import Stage, tuned
from flwr_robustcomp.defence.summation import clipped_sum
from flwr_robustcomp.defence.survivors import RelaxedLimits, Survivors


@dataclass(frozen=True)
class Overreach(Stage):
    """Drop an update whose shape the limits on arrays and coordinates change far more than the others'.

    Even when clipped, it would sit at the edge of the same ranges in every round, which is enough for a backdoor. Let e_ia be
    the norm of what clipping cuts off array a of update i, over that array's norm n_ia. The update has lost

        l_i = sum_a n_ia e_ia^2 / sum_a n_ia,

    and is dropped if l_i exceeds the (t + 1)-th largest loss by ``share``. The mean weights an array by its norm and not by
    the square, because short arrays can be the most sensitive. Under `RelaxedLimits`, the stage does nothing.

    Nor does it where the nodes correct their training as in SCAFFOLD. Most updates are then so alike that the ranges are
    narrow, and an honest node whose correction lags would lose much.

    Parameters
    ----------
    share : float
        How much more than the (t + 1)-th worst an update may lose.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import ArrayLimit, Overreach
    >>> honest = {"body": np.ones(20_000), "head": np.full(10, 0.1)}
    >>> attack = {"body": np.zeros(20_000), "head": np.full(10, 40.0)}  # an ordinary norm, all in one layer
    >>> aggregate = Aggregator(trim=1, filters=[ArrayLimit(), Overreach()])
    >>> _ = aggregate([attack, honest, honest])
    >>> aggregate.weights
    {0: 0.0, 1: 0.5, 2: 0.5}
    """

    share: float = tuned(0.15, least=0, most=1)

    name: ClassVar[str] = "overreach"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Drop such updates. If there are none, the sum that this takes is not computed again."""
        trim = survivors.attackers(self.trim)
        if not trim or RelaxedLimits in survivors.notes or survivors.context.corrected or not survivors.is_clipped:
            return survivors, state
        norms = survivors.round_.array_norms()
        cuts = clipped_sum(survivors).errors ** 2 * norms  # (m, arrays)
        lost = np.divide(cuts.sum(axis=1), norms.sum(axis=1), out=np.zeros(len(cuts)), where=norms.any(axis=1))
        excess = lost - np.sort(lost)[-1 - trim] - self.share
        suspects = survivors.suspects(survivors.by_node(excess), self.trim)
        worst_arrays = dict(zip(survivors.round_.nodes, cuts.argmax(axis=1), strict=True))
        return survivors.dropped_for({node: worst_arrays[node] for node in suspects}, self.name), state

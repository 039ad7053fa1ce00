"""`SizeFading`, the stage that trusts reported sizes only while the updates agree."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.defence.stage import Stage, tuned
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.filters.base import shortening


@dataclass(frozen=True)
class SizeFading(Stage):
    """Let reported sizes give way to equal weights as the updates cease to agree.

    While the updates agree, sizes speed training up. Once they cancel, the weights decide where the model settles, and
    attackers claim the largest size. With c the median cosine of two updates, each reported size n_i becomes

        b n_i + (1 - b) mean(n),  where b = clip(c / agreement, 0, 1).

    Attackers also take the norm of the node that they harm most, with which one of them can cancel all others. So while the
    updates oppose each other, norms are clipped to ``margin`` times the median. Sizes that a roster declares never fade.

    Parameters
    ----------
    agreement : float
        The median cosine from which sizes count in full.
    margin : float
        The multiple of the median norm to which opposed updates are clipped.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import NormLimit, SizeFading
    >>> aggregate = Aggregator(trim=1, filters=[NormLimit(), SizeFading()])
    >>> sizes = [10, 10, 10, 20, 20]
    >>> _ = aggregate(np.ones((5, 5)), sizes=sizes)  # the updates agree
    >>> round(aggregate.weights[4] / aggregate.weights[0], 2)
    2.0
    >>> _ = aggregate(np.eye(5), sizes=sizes)  # they have nothing in common
    >>> round(aggregate.weights[4] / aggregate.weights[0], 2)
    1.0
    """

    agreement: float = tuned(0.5, least=0.01, most=1)
    margin: float = tuned(1.5, least=1)

    name: ClassVar[str] = "size-fading"
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Move the sizes towards their mean, and the longest norms towards the median."""
        if survivors.directions is None:
            return survivors, state
        cosines = survivors.directions.cosines
        if cosines.are_opposed():
            survivors = self._clip_norms(survivors)
        belief = np.clip(np.median(cosines.pairs) / self.agreement, 0, 1)
        return replace(survivors, updates=survivors.updates.evened(float(belief))), state

    def _clip_norms(self, survivors: Survivors) -> Survivors:
        """Clip the updates, except those whose size the operator or a root vouches for."""
        full_norms = survivors.full_norms
        radius = self.margin * float(np.median(full_norms[full_norms > 0]))
        factors = np.where(survivors.updates.believed, 1.0, shortening(survivors.norms, radius))
        return survivors.shortened(factors, self.name)

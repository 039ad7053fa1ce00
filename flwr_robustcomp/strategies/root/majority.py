"""The signs that half of the nodes or more attack, so that the median node is no standard for the others."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median_high, median_low

import numpy as np

from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.root.testimony import Records, Testimony, middle_third

__all__ = ["MajoritySigns"]


@dataclass(frozen=True)
class MajoritySigns:
    """Four tests for an attacking majority. Honest nodes whose data the root lacks look much the same, so all are cautious.

    Parameters
    ----------
    alignment : float
        The least alignment at which updates move together.
    stalemate : float
        The share of the best third's cosine that honest nodes reach on average while a new model learns.
    own_data : float
        From this cosine on, the examples may be a node's own, to which the others are neutral at best.
    separation : float
        The log-likelihood ratio from which the median node and the best third are two camps.
    lasting_help : (float, float)
        The cosines of the best third between which `neglect` rises from 0 to 1.
    """

    alignment: float = 0.1
    stalemate: float = 0.22
    own_data: float = 0.55
    separation: float = 14.0
    lasting_help: tuple[float, float] = (0.35, 0.5)

    def collusion(self, records: Records, testimony: Testimony, agreement: float) -> Matrix:
        """Return, from 0 to 1, how far each update moves with the other nodes but without the best third.

        Similar data also align updates, but only about as well as they give the best third its ``agreement`` with the root.
        """
        explained = min((2 * agreement) ** 2, 2 / 3)
        excess = testimony.alignment - np.median(testimony.alignment[records.best])
        return np.interp(excess, (explained, 1), (0, 1))

    def collude(self, collusion: Matrix) -> bool:
        """Whether most nodes collude."""
        return bool(median_high(collusion) > self.alignment)

    def cancel(self, records: Records, testimony: Testimony, deviation: float, *, is_early: bool) -> bool:
        """Whether the nodes undo the best third's help. Honest nodes do once the model has settled, but they do no more."""
        mean = records.cosine.mean()
        moving = testimony.alignment.mean() > self.alignment / 2
        with_best_third = np.median(testimony.alignment[records.best]) > self.alignment
        one_sided = max(records.cosine.max(), records.merit.max()) > self.own_data
        if is_early and moving and not (with_best_third or one_sided):
            return bool(mean < self.stalemate * records.best_third)
        opposition = min(records.best_third, -median_low(records.cosine))
        leeway = 0.0 if is_early and not one_sided else deviation
        return bool(opposition > 2 * deviation and mean < -leeway)

    def split(self, records: Records, deviation: float, strongest: float) -> bool:
        """Whether the nodes form two tight camps, of which the larger one helps the root clearly less."""
        tercile = max(0.0, float(middle_third(records.cosine)[1]))
        gap = tercile - median_low(records.cosine)
        evidence = min(tercile / deviation, strongest) * gap / deviation
        return bool(evidence > self.separation and gap > 3 / 4 * np.ptp(records.cosine))

    def neglect(self, records: Records, testimony: Testimony) -> float:
        """Return, from 0 to 1, how much help the best third keeps offering, while most nodes offer less than half of it.

        A model that learns uses that help up. Attackers can stay below the other signs, but a ruined model shows this one.
        """
        tercile = float(middle_third(records.cosine)[1])
        is_fading = middle_third(testimony.cosines)[1] < 3 / 4 * middle_third(records.merit)[1]
        if is_fading or median_low(records.cosine) > tercile / 2:
            return 0.0
        return float(np.interp(tercile, self.lasting_help, (0, 1)))

"""The signs that half of the nodes or more attack, so that the median node is no standard for the others."""

from __future__ import annotations

from dataclasses import dataclass
from numbers import Real
from statistics import median_high, median_low

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.defence.parameters import check_tuned, tuned
from flwr_robustcomp.strategies.root.testimony import MIDWAY, Records, Testimony, upper_tercile

__all__ = ["MajoritySigns"]

_AGREEMENT_FACTOR = 2.0
"""Similar data explain an alignment of up to the square of this multiple of the best third's agreement with the root."""

_MOST_EXPLAINED = 2 / 3
"""No agreement explains more alignment than this."""

_MEAN_ALIGNMENT = 0.5
"""The updates have a common direction if their mean alignment exceeds this share of `MajoritySigns.alignment`."""

_LEAST_OPPOSITION = 2.0
"""The best third and the median node oppose each other if both are this many deviations from zero."""

_LEAST_GAP = 3 / 4
"""Two camps are tight if the gap between them is more than this share of the range of all cosines."""

_LASTING_SHARE = 3 / 4
"""The best third's help lasts while it is at least this share of what it was early on."""


@dataclass(frozen=True)
class MajoritySigns:
    """Four tests for an attacking majority. Honest nodes whose data the root lacks look much the same, so all are cautious.

    Each catches another kind of attack: `collude` copies of one update, `cancel` reversed updates and wrong labels, `split`
    updates that help a little less than honest ones, and `neglect` a model that is kept from learning.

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

    alignment: float = tuned(0.1, least=0, most=1)
    stalemate: float = tuned(0.22, least=0, most=1)
    own_data: float = tuned(0.55, least=0, most=1)
    separation: float = tuned(14.0, least=0)
    lasting_help: tuple[float, float] = (0.35, 0.5)

    def __post_init__(self) -> None:
        check_tuned(self, "root-witness.judge.signs")
        ramp = self.lasting_help
        is_pair = isinstance(ramp, tuple | list) and len(ramp) == 2 and all(isinstance(end, Real) for end in ramp)
        is_ramp = is_pair and 0 <= ramp[0] <= ramp[1] <= 1
        require(is_ramp, "lasting_help of 'root-witness.judge.signs'", ramp, "two ascending numbers in [0, 1]")

    def collusion(self, records: Records, testimony: Testimony, agreement: float) -> Matrix:
        """Return, from 0 to 1, how far each update moves with the other nodes but without the best third.

        Similar data also align updates, but only about as well as they give the best third its ``agreement`` with the root.
        """
        explained = min((_AGREEMENT_FACTOR * agreement) ** 2, _MOST_EXPLAINED)
        excess = testimony.alignment - np.median(testimony.alignment[records.best])
        return np.interp(excess, (explained, 1), (0, 1))

    def collude(self, collusion: Matrix) -> bool:
        """Whether most nodes collude."""
        return bool(median_high(collusion) > self.alignment)

    def cancel(self, records: Records, testimony: Testimony, deviation: float, *, is_early: bool) -> bool:
        """Whether the nodes undo the best third's help. Honest nodes do once the model has settled, but they do no more."""
        mean = records.cosine.mean()
        is_one_sided = max(records.cosine.max(), records.merit.max()) > self.own_data
        expects_progress = is_early and not is_one_sided
        if expects_progress and self._move_without_best_third(records, testimony):
            return bool(mean < self.stalemate * records.best_third)
        opposition = min(records.best_third, -median_low(records.cosine))
        leeway = 0.0 if expects_progress else deviation
        return bool(opposition > _LEAST_OPPOSITION * deviation and mean < -leeway)

    def _move_without_best_third(self, records: Records, testimony: Testimony) -> bool:
        """Whether the updates have a common direction, and the best third do not share it."""
        are_aligned = testimony.alignment.mean() > _MEAN_ALIGNMENT * self.alignment
        best_are_aligned = np.median(testimony.alignment[records.best]) > self.alignment
        return bool(are_aligned and not best_are_aligned)

    def split(self, records: Records, deviation: float, strongest: float) -> bool:
        """Whether the nodes form two tight camps, of which the larger one helps the root clearly less."""
        tercile = max(0.0, upper_tercile(records.cosine))
        gap = tercile - median_low(records.cosine)
        evidence = min(tercile / deviation, strongest) * gap / deviation
        return bool(evidence > self.separation and gap > _LEAST_GAP * np.ptp(records.cosine))

    def neglect(self, records: Records, testimony: Testimony) -> float:
        """Return, from 0 to 1, how much help the best third keeps offering, while most nodes offer less than half of it.

        A model that learns uses that help up. Attackers can stay below the other signs, but a ruined model shows this one.
        """
        tercile = upper_tercile(records.cosine)
        is_fading = upper_tercile(testimony.cosines) < _LASTING_SHARE * upper_tercile(records.merit)
        if is_fading or median_low(records.cosine) > MIDWAY * tercile:
            return 0.0
        return float(np.interp(tercile, self.lasting_help, (0, 1)))

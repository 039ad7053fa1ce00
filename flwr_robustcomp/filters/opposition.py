"""The opposition filter, which drops nodes whose updates persistently point against the majority."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, least_suspect
from flwr_robustcomp.filters.vectors import Matrix, Vectors, selection

__all__ = ["Opposition"]


_MIRROR = 0.2
"""The fraction of a typical node's agreement by which a node's agreement must be negative before it can be dropped.

Agreement is the mean cosine with the majority of updates, and typical is |median|. Honest non-IID nodes stay nearer to 0.
"""


@dataclass(frozen=True)
class Opposition(Filter):
    """Drop the nodes whose updates have pointed away from most others' in recent rounds: an unusually negative mean cosine.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect: the most that is dropped.
    deviations : float
        How many standard deviations below the majority's median a cosine must lie.

    Notes
    -----
    The majority is the m - t updates most aligned with the rest. A node's agreement is its mean cosine with them, averaged over
    the last rounds (`Vectors.agreement`). In a deep model honest cosines are small, so no eigenvalue reveals a single attacker.
    But those cosines vary little, and gradient ascent flips the sign. Zero vectors and trusted vectors are kept, and excluded
    from the statistics. The filter does not bound norms.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, Opposition, Vectors, chain
    >>> beside = Beside(agreement=lambda: np.array([0.04, 0.05, 0.04, 0.05, -0.04]))
    >>> chain([Opposition(trim=1)], Vectors.of_gram(np.eye(5), beside))
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    deviations: float = 3.0

    name: ClassVar[str] = "opposition"
    spends: ClassVar[bool] = True
    shares: ClassVar[bool] = True
    looks_at: ClassVar[tuple[str, ...]] = ("agreement",)

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.deviations < math.inf, "deviations", self.deviations, "positive and finite")

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, because at most ``trim`` vectors are dropped."""
        return m - trim

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Drop up to ``trim`` vectors whose nodes have lately opposed the majority (unusually negative cosine), worst first."""
        return np.asarray(self._unopposed(vectors, trim))

    def _lean_combine(self, vectors: Vectors, trim: int) -> Matrix:
        if type(self).combine is not Opposition.combine:
            return self.combine(vectors, trim)
        return self._unopposed(vectors, trim)

    def _unopposed(self, vectors: Vectors, trim: int) -> Matrix:
        is_judged = vectors.norms != 0
        if vectors.weights is not None:
            is_judged &= ~vectors.weights.trusted
        judged = np.flatnonzero(is_judged)
        suspicion = np.zeros(len(vectors))
        trim = max(0, min(trim, (judged.size - 1) // 2))
        if trim:
            suspicion[judged] = self.excess(vectors.agreement[judged], trim, vectors.dimension)
        return selection(least_suspect(vectors, suspicion, trim), len(vectors))

    def excess(self, agreement: Matrix, trim: int, dimension: float) -> Matrix:
        """Return how far each node's ``agreement``, its mean cosine with the majority, lies below the threshold for dropping.

        Positive means suspect. The threshold is set from the median and standard deviation of all but the ``trim`` lowest
        values. That deviation counts as at least 1 / sqrt(``dimension``), where ``dimension`` is the length of an update.
        """
        majority = np.sort(agreement)[trim:]
        typical = float(np.median(majority))
        spread = max(float(majority.std()), dimension**-0.5)
        return np.asarray(min(-_MIRROR * abs(typical), typical - self.deviations * spread) - agreement)

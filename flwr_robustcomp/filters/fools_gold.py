"""FoolsGold, a Sybil defence that down-weights nodes with similar update histories."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["FoolsGold"]

_SAME = 1e-12
"""A cosine within this distance of 1 counts as 1, to allow for rounding."""


@dataclass(frozen=True)
class FoolsGold(Filter):
    """Defend against Sybils: down-weight the nodes whose history (moving average of updates) resembles another node's.

    Parameters
    ----------
    trim : int or float
        Not used: the number of Byzantine vectors need not be known, and may be a majority.
    confidence : float
        kappa, positive: how steep the logit is.

    Notes
    -----
    Fung, Yoon and Beschastnikh 2020, Algorithm 1. With c_ij the cosines of the histories and v_i = max_{j != i} c_ij:

    1. *Pardoning:* c_ij is multiplied by v_i / v_j where v_j > v_i, so that a node which resembles a colluder by chance does
       not pay for the colluder's resemblance to others.
    2. alpha_i = 1 - max_{j != i} c_ij, divided by the largest of them.
    3. The weight is kappa (log(alpha_i / (1 - alpha_i)) + 1/2), clipped to [0, 1].

    Cases that the paper leaves open: a negative cosine, or a cosine with an all-zero history, counts as zero. If all alphas are
    zero, all weights are 1. The paper's optional weighting by feature importance is not implemented.

    It targets Sybils, who repeatedly send the same update while honest nodes differ. With IID data it mistakes honest nodes for
    Sybils, which shortens the step. A lone Byzantine node, or colluders who take care to differ, get weight 1. It has no
    `norm_bound`, so put a norm-bounding filter before it.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, FoolsGold, Vectors, chain
    >>> sums = np.array([[1.0, 0.0, 0.2], [0.1, 1.0, 0.0], [0.0, 0.1, 1.0], [-1.0, -1.0, -1.0], [-1.0, -1.0, -1.01]])
    >>> vectors = Vectors.of_gram(np.eye(5), Beside(history=lambda: sums @ sums.T))
    >>> chain([FoolsGold()], vectors).round(2)
    array([0.2, 0.2, 0.2, 0. , 0. ])
    """

    confidence: float = 1.0

    name: ClassVar[str] = "fools-gold"
    looks_at: ClassVar[tuple[str, ...]] = ("history",)

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.confidence < math.inf, "confidence", self.confidence, "positive and finite")

    def least(self, trim: int) -> int:
        """Return 1 as the minimum number of input vectors, because FoolsGold does not need an honest majority."""
        return 1

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return a diagonal matrix of weights in [0, 1], low for nodes whose moving averages of updates resemble each other."""
        cosines = _cosines(vectors.history)
        max_cosine = cosines.max(axis=1)  # (m,)
        pardon = np.divide(max_cosine[:, None], max_cosine, out=np.ones_like(cosines), where=max_cosine > max_cosine[:, None])
        alphas = 1.0 - (cosines * pardon).max(axis=1)
        largest = float(alphas.max())
        if largest <= _SAME:
            return np.eye(len(vectors))
        alphas = np.where(alphas <= _SAME, 0.0, alphas / largest)
        with np.errstate(divide="ignore"):  # the logit of 0 and 1 is infinite, and clipped
            logits = np.log(alphas) - np.log1p(-alphas)
        return np.diag(np.clip(self.confidence * (logits + 0.5), 0.0, 1.0))


def _cosines(gram: Matrix) -> Matrix:
    """Return the pairwise cosines from a Gram matrix, clipped to [0, 1] and with a zero diagonal."""
    lengths = np.sqrt(np.maximum(np.diag(gram), 0.0))
    lengths = np.where(lengths > 0, lengths, 1.0)
    cosines = np.clip(gram / lengths[:, None] / lengths, 0.0, 1.0)
    np.fill_diagonal(cosines, 0.0)
    return cosines

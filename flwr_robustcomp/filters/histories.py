"""The filters that judge each node's past updates."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.spectral import Spectral
from flwr_robustcomp.filters.vectors import Beside, Matrix, Vectors

_DEFAULT = Spectral()


@dataclass(frozen=True)
class OverTime(Filter):
    """Run another filter on each node's history (moving average of updates), and apply its decision to this round's updates.

    Parameters
    ----------
    trim : int or float
        The trim for the wrapped filter; leave it unset there.
    filter : Filter
        Must need only inner products; `Spectral` by default. In names it follows a colon: ``"over-time:directions"``.

    Notes
    -----
    A history is the exponential moving average of a node's updates (`Beside.history`). Over r rounds, independent noise shrinks
    by sqrt(r) while a repeated attack does not, which reveals directions that no single round shows (Karimireddy et al. 2021
    use client momentum; Allen-Zhu et al. 2021 accumulate on the server). Non-IID differences persist too, so honest minorities
    also stand out more.

    *Norm bound.* There is none, because a history does not bound the current vector. Put a norm-bounding filter first, as in
    ``"norm-clipping+over-time:spectral"``. If the wrapped filter mixes vectors, even an honest node's output can contain a
    Byzantine vector of any norm; then `norm_bound_of` counts only the earlier filters.

    *The trim* is passed along a chain as for the wrapped filter alone. For example, each vector that ``over-time:directions``
    drops lowers the ``trim`` of a later `Spectral` by one.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Beside, OverTime, Spectral, Vectors, chain
    >>> x = np.eye(6)  # this round shows nothing
    >>> sums = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [0.9, 0.1], [-9.0, 0.0]])
    >>> vectors = Vectors.of_gram(x @ x.T, Beside(history=lambda: sums @ sums.T))
    >>> chain([Spectral(trim=1)], vectors).round(2), chain([OverTime(trim=1)], vectors)
    (array([0.17, 0.17, 0.17, 0.17, 0.17, 0.17]), array([0.2, 0.2, 0.2, 0.2, 0.2, 0. ]))
    """

    filter: Filter = _DEFAULT

    name: ClassVar[str] = "over-time"
    looks_at: ClassVar[tuple[str, ...]] = ("history",)

    def __post_init__(self) -> None:
        super().__post_init__()
        require(isinstance(self.filter, Filter), "filter", self.filter, "a Filter")
        require(not self.filter.looks_at, "filter", self.filter.name, "one that looks at inner products alone")
        require(self.filter.trim == 0, "filter.trim", self.filter.trim, "left out: the trim is that of over-time")
        # These are class attributes elsewhere; here they follow the wrapped filter.
        object.__setattr__(self, "spends", self.filter.spends)
        object.__setattr__(self, "shares", self.filter.shares)
        object.__setattr__(self, "honest_gain", 1.0 if self.filter.honest_gain == 1.0 else math.inf)

    def least(self, trim: int) -> int:
        """Return the wrapped filter's minimum number of inputs."""
        return self.filter.least(trim)

    def left(self, m: int, trim: int) -> int:
        """Return the wrapped filter's minimum number of outputs."""
        return self.filter.left(m, trim)

    @property
    def most_relief(self) -> float:
        """The largest factor by which a vector that the wrapped filter clipped is scaled back up after the last filter."""
        return self.filter.most_relief

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the coefficients that the wrapped filter computes from the moving averages of the nodes' updates."""
        return self.filter.combine(_histories(vectors), trim)

    def relief(self, vectors: Vectors, trim: int) -> Matrix | None:
        """Return the wrapped filter's factors for scaling clipped vectors back up after the last filter; None if it has none.

        They are computed from the moving averages of the nodes' updates, not from this round's.
        """
        return self.filter.relief(_histories(vectors), trim)


def _histories(vectors: Vectors) -> Vectors:
    return Vectors.of_gram(vectors.history, Beside(weights=vectors.weights, dimension=vectors.dimension))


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

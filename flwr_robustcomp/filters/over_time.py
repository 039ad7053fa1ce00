"""A wrapper that applies a filter to the moving averages of the nodes' updates, instead of this round's updates."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.spectral import Spectral
from flwr_robustcomp.filters.vectors import Beside, Matrix, Vectors

__all__ = ["OverTime"]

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

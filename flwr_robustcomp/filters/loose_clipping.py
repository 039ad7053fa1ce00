"""Show the filters after it vectors of honest length, and leave what they keep a little longer."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.norm_clipping import NormClipping
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["LooseClipping"]


@dataclass(frozen=True)
class LooseClipping(Filter):
    """Clip as `NormClipping` does for the filters after it; vectors that they keep count with up to ``margin`` times that.

    Parameters
    ----------
    trim : int or float
        t: the radius r is the largest norm but for t, as in `NormClipping`.
    margin : float
        c >= 1: no vector is longer than c r in the end; with 1 this is `NormClipping`.

    Notes
    -----
    Clipping has two purposes, and they ask for different radii. Filters of directions raise a false alarm where honest vectors
    differ in length, so they must see them clipped. But where nodes have unlike data, the longest updates are often those of
    nodes with rare data. To clip these in the aggregate costs accuracy, also where nobody attacks.

    So the filters after it see every vector clipped at r, and what all of them keep as it is counts with the length

        min(||x||, max(r, 2 c r - ||x||)),

    which is its own up to c r, then falls, and is r again from (2 c - 1) r on. A vector that is a little longer than others may
    be that of an honest minority, and one that is much longer gains nothing by it. This is what redescending estimators do
    (Hampel 1974). It matters where a liar's data are its own: nobody else corrects the model there, so that the liar's updates
    grow. If one of the filters mixes or rescales vectors, its result was made for the clipped ones, and stays as it is.

    *Reach.* Of any t + 1 vectors one is honest, so r is at most R, and no vector is longer than c R in the end.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import LooseClipping, Vectors, chain
    >>> vectors = Vectors.of_gram(np.diag([4.0, 4.0, 4.0, 9.0, 100.0]))  # norms 2, 2, 2, 3 and 10
    >>> chain([LooseClipping(trim=2)], vectors)  # r = 2: a length of 3 counts whole, and one of 10 as 2
    array([0.2 , 0.2 , 0.2 , 0.2 , 0.04])
    """

    margin: float = 1.5

    name: ClassVar[str] = "loose-clipping"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(1 <= self.margin < math.inf, "margin", self.margin, "at least 1 and finite")

    @property
    def most_relief(self) -> float:
        """The margin."""
        return self.margin

    def longest(self, m: int, trim: int) -> float:
        """Return the margin."""
        return self.margin

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Scale each vector by min(1, r / norm)."""
        return NormClipping().combine(vectors, trim)

    def relief(self, vectors: Vectors, trim: int) -> Matrix:
        """Return how much longer than r each vector counts."""
        radius = vectors.honest_norm(trim)
        if radius == 0:
            return np.ones(len(vectors))
        lengths = vectors.norms / radius
        return np.maximum(1.0, np.minimum(lengths, 2 * self.margin - lengths))

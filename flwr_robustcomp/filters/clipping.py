"""Norm clipping: fixed, loose and adaptive."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, shortening
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["AdaptiveClipping", "LooseClipping", "NormClipping"]


@dataclass(frozen=True)
class NormClipping(Filter):
    """Scale every vector down to a radius.

    Parameters
    ----------
    trim : int or float
        How many of the largest norms set no standard: without ``radius`` it is the largest of the others.
    radius : float, optional
        A fixed radius instead.
    quantile : float, optional
        q in (0, 1], instead of both: the radius is the smallest norm that a share q of the vectors do not exceed. 0.5 is the
        median, of an even number the lower one.

    Notes
    -----
    Sun et al. 2019, section 4 ("norm thresholding of updates"). Nothing is dropped, so there is nothing to win by staying just
    under a threshold but the honest length.

    *Reach.* Of any t + 1 vectors one is honest. So the norm of rank m - t in ascending order, and every smaller one, is at most
    R. A quantile has the rank ceil(q m), which is at most m - t for q <= 1 - t/m.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import NormClipping, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([NormClipping(trim=1)], Vectors.of_gram(x @ x.T)).round(3)
    array([0.2  , 0.2  , 0.2  , 0.2  , 0.024])
    """

    radius: float | None = None
    quantile: float | None = None

    name: ClassVar[str] = "norm-clipping"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.radius is None or self.radius > 0, "radius", self.radius, "positive or None")
        require(self.quantile is None or 0 < self.quantile <= 1, "quantile", self.quantile, "in (0, 1], or None")
        require(self.radius is None or self.quantile is None, "quantile", self.quantile, "None where a radius is given")

    def longest(self, m: int, trim: int) -> float:
        """Return 1: the radius is at most R; infinite for a fixed radius, and for a quantile above 1 - t/m."""
        return 1.0 if self.radius is None and self._rank(m, trim) <= m - trim else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Scale each vector by min(1, radius / norm)."""
        if self.quantile is None:
            radius = self.radius or vectors.honest_norm(trim)
        else:
            radius = np.sort(vectors.norms)[self._rank(len(vectors), trim) - 1]
        return np.diag(shortening(vectors.norms, float(radius)))

    def _rank(self, m: int, trim: int) -> int:
        """Return which norm in ascending order is the radius, from 1; with room for the rounding of 0.55 * 100."""
        return m - trim if self.quantile is None else math.ceil(self.quantile * m - 1e-9)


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
    differ in length, so they must see them clipped. But where nodes have non-IID data, the longest updates are often those of
    nodes with rare data. To clip these in the aggregate costs accuracy, also where nobody attacks.

    So the filters after it see every vector clipped at r, and what all of them keep as it is counts with the length

        min(||x||, max(r, 2 c r - ||x||)),

    which is its own up to c r, then falls, and is r again from (2 c - 1) r on. A vector that is a little longer than others may
    be that of an honest minority, and one that is much longer gains nothing by it. This is what redescending estimators do
    (Hampel 1974). It matters where a Byzantine client's data are its own: nobody else corrects the model there, so that the
    Byzantine client's updates grow. If one of the filters mixes or rescales vectors, its result was made for the clipped ones,
    and stays as it is.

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


@dataclass(frozen=True)
class AdaptiveClipping(Filter):
    """Scale the k = floor(2 (t/m) (m - t)) longest of m vectors down to the norm of the next longest.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect.

    Notes
    -----
    Allouah et al. 2025 (ARC, adaptive robust clipping). `NormClipping` shortens the t longest; this one shortens almost twice
    as many where t is small beside m. It drops nothing. A rule that is (t, kappa)-robust is (t, kappa + 2 t / (m - 2 t))-robust
    behind it, as the paper shows: put one there.

    *Reach.* For t < m/2 the factor 2 (m - t) / m exceeds 1, so that k >= t. At least one of the k + 1 longest is then honest,
    and the shortest of these, whose norm is the radius, is at most R long.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import AdaptiveClipping, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([AdaptiveClipping(trim=1)], Vectors.of_gram(x @ x.T)).round(3)
    array([0.2  , 0.2  , 0.2  , 0.2  , 0.024])
    """

    name: ClassVar[str] = "adaptive-clipping"

    def longest(self, m: int, trim: int) -> float:
        """Return 1: the radius is at most R; with half of the vectors or more Byzantine there is no promise."""
        return 1.0 if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Scale each vector by min(1, radius / norm)."""
        m = len(vectors)
        clipped = 2 * trim * (m - trim) // m
        return np.diag(shortening(vectors.norms, float(np.sort(vectors.norms)[m - clipped - 1])))

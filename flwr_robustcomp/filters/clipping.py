"""The filters that drop or clip long updates."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows, shortening
from flwr_robustcomp.filters.vectors import Matrix, Vectors

FACTOR = 100.0
"""By default, updates above this multiple of the median norm are dropped; honest non-IID norms vary far less."""


@dataclass(frozen=True)
class Length(Filter):
    """Drop the vectors longer than ``factor`` times the median norm; needs no inner products.

    Parameters
    ----------
    trim : int or float
        Byzantine vectors to expect. If the median norm is zero, the (``trim`` + 1)-th largest norm replaces it.
    factor : float
        Above 1.

    Notes
    -----
    While fewer than half of the vectors are Byzantine, the median norm is at most the largest honest one, R. So every kept
    vector, and any convex combination of them, has norm at most ``factor`` R. Unlike `Norm` it drops no fixed number: where no
    norm stands out by ``factor``, nothing is dropped. Colluders can lower the median to the honest quantile at
    (1/2 - alpha) / (1 - alpha), alpha being their fraction, and not below. A dropped vector affects the threshold only through
    its rank, not its norm. The construction is this project's; thresholds relative to a median norm are folklore (Sun et al.
    2019, section 4).

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Length, Vectors, chain
    >>> chain([Length()], Vectors.of_gram(np.diag([1.0, 4.0, 1.0, 1e60]))).round(3).tolist()
    [0.333, 0.333, 0.333, 0.0]
    """

    factor: float = FACTOR

    name: ClassVar[str] = "length"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(1 < self.factor < math.inf, "factor", self.factor, "above 1 and finite")

    def least(self, trim: int) -> int:
        """Return 1 as the minimum number of input vectors, because the filter works on any number."""
        return 1

    def left(self, m: int, trim: int) -> int:
        """Return the minimum number of vectors kept, ceil(m/2), since a vector of at most the median norm is never dropped."""
        return (m + 1) // 2

    def longest(self, m: int, trim: int) -> float:
        """Bound kept norms, as a multiple of the largest honest norm: ``factor``, or inf without an honest majority."""
        return self.factor if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the vectors whose norm is at most ``factor`` times the median norm."""
        return kept_rows(np.flatnonzero(~overlong(vectors.norms, trim, self.factor)), len(vectors))


def overlong(norms: Matrix, trim: int, factor: float = FACTOR) -> npt.NDArray[np.bool_]:
    """Flag the ``norms`` above ``factor`` times their median; if the median is 0, the (trim + 1)-th largest replaces it."""
    return norms > length_limit(norms, trim, factor) if norms.size else np.zeros(0, np.bool_)


def length_limit(norms: Matrix, trim: int, factor: float) -> float:
    """Return the largest allowed norm: ``factor`` times the lower median of ``norms`` (if 0, the (trim + 1)-th largest)."""
    ordered = np.sort(norms)
    # Long Byzantine vectors cannot raise the lower median above the honest norms, even if they are exactly half.
    return factor * float(ordered[(norms.size - 1) // 2] or ordered[max(0, norms.size - 1 - trim)])


def shortest(norms: npt.ArrayLike, count: int) -> npt.NDArray[np.intp]:
    """Return the ascending indices of the ``count`` smallest of m finite norms, 0 <= count <= m; ties go to the first.

    Examples
    --------
    >>> shortest([3.0, 1.0, 2.0, 1.0], 2)
    array([1, 3])
    """
    return np.sort(np.argsort(norms, kind="stable")[:count])


@dataclass(frozen=True)
class Norm(Filter):
    """Drop the ``trim`` vectors of largest l2 norm; needs no inner products.

    Notes
    -----
    Ghosh et al. 2020, Algorithms 1 and 2, line 6. Equal norms are kept in the order given. It guarantees only that no kept
    vector exceeds the largest honest norm: a vector of honest length in a harmful direction passes.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Norm, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([Norm(trim=1)], Vectors.of_gram(x @ x.T))
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    name: ClassVar[str] = "norm"

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, the number of vectors kept."""
        return m - trim

    def longest(self, m: int, trim: int) -> float:
        """Return the bound on kept norms, as a multiple of the largest honest norm: 1, as the ``trim`` longest are dropped."""
        return 1.0

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the m - trim vectors of smallest norm."""
        return kept_rows(shortest(vectors.norms, len(vectors) - trim), len(vectors))


@dataclass(frozen=True)
class NormClipping(Filter):
    """Clip every vector's l2 norm to a radius, by default the (``trim`` + 1)-th largest norm.

    Parameters
    ----------
    trim : int or float
        t; without ``radius``, the radius is the (t + 1)-th largest norm.
    radius : float, optional
        A fixed radius instead.
    quantile : float, optional
        q in (0, 1]: use the q-quantile of the norms as the radius instead. 0.5 is the lower median.

    Notes
    -----
    Sun et al. 2019, section 4 ("norm thresholding of updates"). Nothing is dropped. An attacker just under the radius passes
    unclipped, but with a norm no larger than an honest one.

    *Norm bound.* Any t + 1 vectors include an honest one. So the norm of rank m - t in ascending order, and every smaller one,
    is at most the largest honest norm R. A quantile has the rank ceil(q m), which is at most m - t for q <= 1 - t/m.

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
        """Return the bound on output norms, as a multiple of the largest honest norm, if ``trim`` of m vectors are Byzantine.

        The bound is 1. It is inf instead if ``radius`` is fixed, or if ``quantile`` exceeds 1 - trim/m.
        """
        return 1.0 if self.radius is None and self._rank(m, trim) <= m - trim else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the diagonal matrix of clipping factors, min(1, radius / norm) for each vector."""
        if self.quantile is None:
            radius = self.radius or vectors.honest_norm(trim)
        else:
            radius = np.sort(vectors.norms)[self._rank(len(vectors), trim) - 1]
        return np.diag(shortening(vectors.norms, float(radius)))

    def _rank(self, m: int, trim: int) -> int:
        """Return the rank of the norm used as the clipping radius, from 1 (smallest) to m, tolerating float error."""
        return m - trim if self.quantile is None else math.ceil(self.quantile * m - 1e-9)


@dataclass(frozen=True)
class LooseClipping(Filter):
    """Clip all norms to a radius r for the later filters; in the final aggregate, restore kept norms up to ``margin`` * r.

    Parameters
    ----------
    trim : int or float
        t: the radius r is the (t + 1)-th largest norm, as in `NormClipping`.
    margin : float
        c >= 1: no vector is longer than c r in the end; with 1 this is `NormClipping`.

    Notes
    -----
    Detection and aggregation need different radii. Direction-based filters raise false alarms if honest norms differ, so they
    must see clipped vectors. But with non-IID data, the longest updates often come from nodes with rare data. Clipping these in
    the aggregate costs accuracy, even without an attack.

    So later filters see every vector clipped at r, and a vector that they all keep unchanged is aggregated with the norm

        min(||x||, max(r, 2 c r - ||x||)),

    which equals ||x|| up to c r, then falls, and is r from (2 c - 1) r on, as in redescending estimators (Hampel 1974). A
    slightly longer vector may come from an honest minority, while a much longer one gains nothing. That matters if a Byzantine
    client has unique data: no other client corrects the model there, so its updates grow. If a later filter mixes or rescales
    vectors, its result is left unchanged.

    *Norm bound.* Any t + 1 vectors include an honest one, so r is at most the largest honest norm R, and no output exceeds c R.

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
        """The largest factor by which a clipped vector is scaled back up after the last filter, which is ``margin``."""
        return self.margin

    def longest(self, m: int, trim: int) -> float:
        """Return the bound on each output's norm, as a multiple of the largest honest norm; it equals ``margin``."""
        return self.margin

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Clip each vector to the (``trim`` + 1)-th largest norm; after the last filter, `relief` partly undoes that."""
        return NormClipping().combine(vectors, trim)

    def relief(self, vectors: Vectors, trim: int) -> Matrix:
        """Return the factor in [1, ``margin``] by which each clipped vector is scaled back up in the final aggregate."""
        radius = vectors.honest_norm(trim)
        if radius == 0:
            return np.ones(len(vectors))
        lengths = vectors.norms / radius
        return np.maximum(1.0, np.minimum(lengths, 2 * self.margin - lengths))


@dataclass(frozen=True)
class AdaptiveClipping(Filter):
    """Adaptive robust clipping (ARC): clip the k longest of m vectors to the (k + 1)-th largest norm.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect.

    Notes
    -----
    Allouah et al. 2025, with k = floor(2 t (m - t) / m). `NormClipping` shortens the t longest; this one shortens almost twice
    as many if t is much smaller than m. It drops nothing. Follow it with a robust rule: the paper shows that a
    (t, kappa)-robust rule is then (t, kappa + 2 t / (m - 2 t))-robust.

    *Norm bound.* For t < m/2 the factor 2 (m - t) / m exceeds 1, so that k >= t. At least one of the k + 1 longest is then
    honest, so the radius is at most the largest honest norm.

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
        """Return the bound on output norms, as a multiple of the largest honest norm: 1, or inf without an honest majority."""
        return 1.0 if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Return diagonal factors that clip the floor(2 trim (m - trim) / m) longest of m vectors to the next largest norm."""
        m = len(vectors)
        clipped = 2 * trim * (m - trim) // m
        return np.diag(shortening(vectors.norms, float(np.sort(vectors.norms)[m - clipped - 1])))

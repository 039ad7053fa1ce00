"""The filters that keep a cluster of updates: Multi-Krum, FLAME and SignGuard."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows, shortening
from flwr_robustcomp.filters.vectors import ROUNDINGS, Matrix, Vectors


@dataclass(frozen=True)
class MultiKrum(Filter):
    """Keep the m - f vectors of smallest Krum score, the summed squared distance to the m - f - 2 nearest others.

    Notes
    -----
    Blanchard et al. 2017, sections 3 and 6, with f = ``trim``; the guarantee asks for m >= 2 f + 3. Distances follow from inner
    products.

    *Norm bound*, with R the largest honest norm. An honest vector has at least m - f - 1 honest others within 2 R, so its score
    is at most S = (m - f - 2) 4 R^2, and so are the m - f smallest scores. A kept Byzantine vector has at least m - 2 f - 1
    honest vectors among its m - f - 2 nearest. So it lies within sqrt(S / (m - 2 f - 1)) of an honest vector.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import MultiKrum, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([MultiKrum(trim=1)], Vectors.of_gram(x @ x.T))
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    name: ClassVar[str] = "multi-krum"

    def least(self, trim: int) -> int:
        """Return 2 trim + 3, the minimum number of vectors for Krum's guarantee."""
        return 2 * trim + 3

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, the number of vectors kept."""
        return m - trim

    def longest(self, m: int, trim: int) -> float:
        """Return C such that no kept vector's norm exceeds C times the largest honest norm, with ``trim`` of m Byzantine."""
        return 1 + 2 * math.sqrt((m - trim - 2) / (m - 2 * trim - 1))

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the m - trim vectors with the smallest Krum scores."""
        m = len(vectors)
        nearest = np.sort(vectors.squared_distances, axis=1)[:, 1 : m - trim - 1]  # (m, m - f - 2), without itself
        order = np.argsort(nearest.sum(axis=1), kind="stable")
        return kept_rows(np.sort(order[: m - trim]), m)


@dataclass(frozen=True)
class Flame(Filter):
    """Keep the densest majority cluster by cosine distance, and clip its vectors to the median norm of all inputs.

    Parameters
    ----------
    trim : int or float
        Affects only the stated bound, which assumes this many Byzantine vectors.

    Notes
    -----
    Nguyen et al. 2022, Algorithm 1. The clustering is HDBSCAN on the distances 1 - cos, with clusters of more than m/2 vectors
    and density measured by one neighbour; see `majority_cluster`.

    *Differences from the paper.* A filter sees only the updates, so it takes their cosines instead of the models', and adds no
    noise; the strategy `NoisyFlame` does both as the paper does. A zero vector is at distance 1 from all others. The median is
    the lower median.

    *Norm bound.* With an honest majority, the lower median is at most the largest honest norm, and so is every output's norm.
    Directions have no guarantee: colluders can be part of the kept majority.

    *Cost.* The cluster is the smallest majority, so even with honest IID updates little more than half are kept.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Flame, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [2.0, 0.0], [-1.0, 0.0]])
    >>> chain([Flame()], Vectors.of_gram(x @ x.T)).round(2)
    array([0.25, 0.25, 0.25, 0.13, 0.  ])
    """

    name: ClassVar[str] = "flame"

    def left(self, m: int, trim: int) -> int:
        """Return the minimum number of vectors kept: the smallest majority, floor(m/2) + 1."""
        return m // 2 + 1

    def longest(self, m: int, trim: int) -> float:
        """Return the bound on output norms, as a multiple of the largest honest norm: 1, or inf without an honest majority."""
        return 1.0 if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the majority cluster by cosine distance, and clip its vectors to the median norm."""
        m = len(vectors)
        kept = majority_cluster(1.0 - vectors.cosines)
        return kept_rows(kept, m) * shortening(vectors.norms, float(np.sort(vectors.norms)[(m - 1) // 2]))


def majority_cluster(distances: Matrix) -> npt.NDArray[np.intp]:
    """Merge points by single linkage until a cluster holds more than half of them; return its indices, ascending.

    Parameters
    ----------
    distances : numpy.ndarray, shape (m, m), float64
        Symmetric; the diagonal is ignored.

    Notes
    -----
    HDBSCAN (Campello et al. 2013) finds the same, given a minimum cluster size of floor(m/2) + 1, ``min_samples = 1`` and a
    single cluster allowed. Its mutual reachability is then the distance itself. Two clusters of that size are never disjoint,
    so they are nested, and HDBSCAN selects the innermost.

    For any linkage threshold, Prim's algorithm visits all of a cluster before it leaves. So clusters are runs in its visiting
    order, cut at edges above the threshold. The threshold needed is the smallest maximum over floor(m/2) consecutive edges.
    Distances that differ by rounding alone count as equal.
    """
    m = len(distances)
    order, joined = _prim(distances)
    if m < 2:
        return order
    maxima = np.lib.stride_tricks.sliding_window_view(joined[1:], m // 2).max(axis=1)
    place = int(maxima.argmin()) + 1  # of a point that joined within the radius
    radius = maxima[place - 1] + ROUNDINGS * np.finfo(np.float64).eps
    run = np.cumsum(joined > radius)
    return np.sort(order[run == run[place]])


def _prim(distances: Matrix) -> tuple[npt.NDArray[np.intp], Matrix]:
    """Return the order in which Prim's algorithm visits the points from point 0, and the edge length that added each."""
    m, here = len(distances), 0
    order, joined, nearest, left = np.zeros(m, np.intp), np.zeros(m), np.full(m, np.inf), np.ones(m, np.bool_)
    for place in range(m):
        order[place], joined[place], left[here] = here, nearest[here], False
        nearest = np.minimum(nearest, distances[here])
        here = int(np.where(left, nearest, np.inf).argmin())
    return order, joined


_STEPS = 300


def bandwidth_of(points: Matrix, share: float = 0.5) -> float:
    """Estimate a mean-shift bandwidth: the mean radius around a point that covers a fraction ``share`` of all points."""
    nearest = np.sort(_distances(points, points), axis=1)
    return math.fsum(nearest[:, max(1, int(share * len(points))) - 1]) / len(points)


def mean_shift(points: Matrix, bandwidth: float) -> npt.NDArray[np.intp]:
    """Cluster points, shape (m, k), by mean shift; return a label per point, with 0 for the densest mode.

    Comaniciu and Meer 2002, with a flat kernel whose radius ``bandwidth`` is inclusive. Modes within one bandwidth merge into
    the densest, and each point joins the nearest remaining mode. Ties and sums follow the lexicographic order of the
    coordinates, so the result, including its rounding, does not depend on the order of the points.
    """
    order = np.lexsort(points.T[::-1])
    clusters = np.empty(len(points), np.intp)
    clusters[order] = _clusters(points[order], bandwidth)
    return clusters


def _clusters(points: Matrix, bandwidth: float) -> npt.NDArray[np.intp]:
    centres = points
    for _ in range(_STEPS):
        inside = _distances(centres, points) <= bandwidth
        moved = inside @ points / inside.sum(axis=1, keepdims=True)
        if np.array_equal(moved, centres):
            break
        centres = moved
    density = (_distances(centres, points) <= bandwidth).sum(axis=1)
    peaks: list[int] = []
    for i in np.lexsort((*-centres.T[::-1], -density)):
        if not peaks or _distances(centres[[i]], centres[peaks]).min() > bandwidth:
            peaks.append(int(i))
    return np.asarray(_distances(points, centres[peaks]).argmin(axis=1))


def _distances(a: Matrix, b: Matrix) -> Matrix:
    """Return Euclidean distances, shape (len(a), len(b))."""
    return np.asarray(np.linalg.norm(a[:, None, :] - b[None, :, :], axis=2))


_RESOLUTION = 1e-12
"""The rounding tolerance when updates are clustered by their fractions of negative, zero and positive entries.

It is far below 1/d, the amount by which one entry changes a fraction.
"""


@dataclass(frozen=True)
class SignGuard(Filter):
    """Keep the vectors of plausible norm that lie in the largest cluster by sign statistics; clip them to the median norm.

    Parameters
    ----------
    trim : int or float
        Affects only the stated bound, which assumes this many Byzantine vectors.
    lower, upper : float
        Norms from ``lower`` to ``upper`` times the median are plausible, 0 <= lower <= 1 <= upper.

    Notes
    -----
    Xu et al. 2022. Mean shift clusters the fractions of negative, zero and positive entries.

    *Differences from the paper.* All coordinates are counted, not a random subset. The paper leaves the bandwidth open; here it
    is the mean radius that covers half of the points, and every point joins a cluster. The median is the lower median. If no
    vector passes both tests, those of plausible norm are kept, which always include the median.

    Signs are counted in the model's basis, so rotated payloads are decoded, one at a time. It cannot follow a mixing filter.

    *Norm bound.* With an honest majority, the lower median is at most the largest honest norm, and so is every output's norm.
    Directions have no guarantee: any vector with honest sign statistics passes.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import SignGuard, Vectors, chain
    >>> x = np.array([[1.0, -2.0, 1.0], [1.0, 2.0, -1.0], [1.0, -1.0, 1.0], [-1.0, -2.0, -1.0], [90.0, -90.0, 90.0]])
    >>> chain([SignGuard()], Vectors.of_rows(x)).round(2)
    array([0.33, 0.33, 0.33, 0.  , 0.  ])
    """

    lower: float = 0.1
    upper: float = 3.0

    name: ClassVar[str] = "sign-guard"
    looks_at: ClassVar[tuple[str, ...]] = ("signs",)

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 <= self.lower <= 1, "lower", self.lower, "in [0, 1]")
        require(1 <= self.upper < math.inf, "upper", self.upper, "at least 1 and finite")

    def left(self, m: int, trim: int) -> int:
        """Return the minimum number of vectors kept, which is 1: the tests may reject all the others."""
        return 1

    def longest(self, m: int, trim: int) -> float:
        """Return the bound on output norms, as a multiple of the largest honest norm: 1, or inf without an honest majority."""
        return 1.0 if 2 * trim < m else math.inf

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Select the vectors that pass both the norm test and the sign clustering, and clip them to the median norm."""
        m = len(vectors)
        median = float(np.sort(vectors.norms)[(m - 1) // 2])
        plausible = (vectors.norms >= self.lower * median) & (vectors.norms <= self.upper * median)
        trusted = plausible & _largest_cluster(vectors.signs)
        kept = np.flatnonzero(trusted if trusted.any() else plausible)
        return kept_rows(kept, m) * shortening(vectors.norms, median)


def _largest_cluster(shares: Matrix) -> npt.NDArray[np.bool_]:
    """Return a mask of the points in the largest mean-shift cluster, shape (m,); ties go to the densest mode."""
    clusters = mean_shift(shares, bandwidth_of(shares) + _RESOLUTION)
    return np.asarray(clusters == np.bincount(clusters).argmax())

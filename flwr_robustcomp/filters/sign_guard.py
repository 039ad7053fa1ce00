"""SignGuard, which filters updates by their norms and sign statistics."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows, shortening
from flwr_robustcomp.filters.vectors import Matrix, Vectors

__all__ = ["SignGuard", "bandwidth_of", "mean_shift"]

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

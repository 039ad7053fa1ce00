"""The covariance-bound agnostic filter (CAF), which down-weights outliers along the direction of largest variance."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.filters.base import Filter
from flwr_robustcomp.filters.vectors import Matrix, Vectors, centred, is_rounding

__all__ = ["CAF"]

_ROUNDING = 1e-9
"""The CAF filter shrinks each vector's weight by a factor per step. A factor below this is rounding error, and is set to 0."""


@dataclass(frozen=True)
class CAF(Filter):
    """The covariance-bound agnostic filter: a weighted mean that down-weights outliers along the top principal direction.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect.

    Notes
    -----
    Allouah, Guerraoui and Stephan 2025 (CAF). Each of the m vectors x_i starts with weight c_i = 1. A step computes the
    weighted mean mu, and the top eigenvalue lambda and eigenvector v of the weighted covariance. It scores each vector by
    tau_i = <x_i - mu, v>^2, and multiplies c_i by 1 - tau_i / max_j tau_j. Steps repeat while the total weight C exceeds
    m - 2 t, and the mu with the smallest lambda is returned. Unlike the filters that it descends from (Diakonikolas et al.
    2016) it needs no bound on the honest covariance.

    Inner products suffice. Let K be the Gram matrix of the x_i - mu, and S = diag(sqrt(c_i / C)). Then S K S has the
    covariance's eigenvalues, and its top eigenvector u gives tau_i = (K S u)_i^2 / lambda. The largest tau is taken among the
    vectors that still have a weight. So each step takes all weight from one of them, and there are at most m steps. A vector
    with zero weight has no further influence, whatever its norm.

    *Norm bound*, with h honest vectors of norm at most R and b <= t Byzantine ones, h > b. While the Byzantine vectors
    contribute more to sum_i c_i tau_i, the honest ones lose less weight. Then less than 2 t is lost in total, and the filter
    continues. So there is a first step s where they do not contribute more. Let C_h and C_b be the honest and Byzantine weights
    at s: C_h - C_b >= h - b. Let Delta be the distance of their means along v. Then sum_i c_i tau_i over the honest vectors is
    at most C_h R^2 + C_h C_b^2 Delta^2 / C^2, and over the Byzantine ones at least C_b C_h^2 Delta^2 / C^2. That gives
    Delta^2 <= R^2 C^2 / (C_b (C_h - C_b)). Hence lambda <= 2 C_h^2 R^2 / (C (C_h - C_b)) <= L R^2 at s, with L = 2 h / (h - b).
    The same bound holds for the returned mean.

    Wherever lambda <= L R^2, mu is within R sqrt(L C_b / C_h) of the honest mean, and C_b / C_h <= b / h until step s. After
    that, weights only fall: the second moment about the mu of step s stays at most m L R^2, and with C > m - 2 t the mean has
    moved by at most R sqrt(L m / (m - 2 t)).

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import CAF, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> (chain([CAF(trim=1)], Vectors.of_gram(x @ x.T)) @ x).round(1)
    array([1., 0.])
    """

    name: ClassVar[str] = "caf"

    def left(self, m: int, trim: int) -> int:
        """Return the number of output vectors, which is always 1: a weighted mean of the inputs."""
        return 1

    def norm_bound(self, m: int, trim: int) -> float:
        """Bound the output's norm, as a multiple of the largest honest norm; inf unless ``trim`` is below m/2.

        With t = ``trim`` and h = m - t, the bound is 1 + sqrt(2 h / (h - t)) (sqrt(t / h) + sqrt(m / (m - 2 t))).
        """
        if 2 * trim >= m:
            return math.inf
        honest = m - trim
        return 1 + math.sqrt(2 * honest / (honest - trim)) * (math.sqrt(trim / honest) + math.sqrt(m / (m - 2 * trim)))

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Down-weight outliers repeatedly; return the weights, shape (1, m), that gave the least top covariance eigenvalue."""
        m = len(vectors)
        weights = np.ones(m)
        best, smallest = weights / m, math.inf
        while True:
            alive = np.flatnonzero(weights)
            shares = weights[alive] / weights[alive].sum()
            gram = vectors.gram[np.ix_(alive, alive)]  # zero-weight vectors must not add rounding errors
            value, projections = _leading(gram, shares)
            if value < smallest:
                best, smallest = np.zeros(m), value
                best[alive] = shares
            if is_rounding(value, np.sqrt(np.outer(shares, shares)) * gram):
                return best[None, :]  # the remaining vectors are identical
            left = 1 - np.square(projections / np.abs(projections).max())
            # Drop copies of the farthest vector too: a weight left over from rounding would steer the next step.
            weights[alive] *= np.where(left > _ROUNDING, left, 0.0)
            if weights.sum() <= m - 2 * trim:
                return best[None, :]


def _leading(gram: Matrix, shares: Matrix) -> tuple[float, Matrix]:
    """Run PCA with sample weights ``shares``; return the top eigenvalue and each vector's unnormalised score on that axis."""
    roots, about = np.sqrt(shares), centred(gram, shares)
    values, axes = np.linalg.eigh(roots[:, None] * about * roots)
    return float(values[-1]), about @ (roots * axes[:, -1])

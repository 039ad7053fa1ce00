"""The divide-and-conquer (DnC) filter, which drops outliers along the direction of largest variance."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows
from flwr_robustcomp.filters.vectors import Matrix, Vectors, centred, is_rounding

__all__ = ["DnC"]


@dataclass(frozen=True)
class DnC(Filter):
    """Divide and conquer: drop the ``factor * trim`` vectors with the largest projections on the top singular direction.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect.
    factor : float
        c, positive and finite: each pass drops q = ceil(c t) vectors.
    iterations : int
        n, the number of passes, at least 1; n q vectors are dropped in total.

    Notes
    -----
    Shejwalkar and Houmansadr 2021, Algorithm 2. With v the leading right singular vector of the centred vectors, the score of
    a vector is <x_i - mean, v>^2, which is lambda_1 u_i^2 for the centred Gram matrix's top eigenpair (lambda_1, u).

    *Differences from the paper.* The paper scores a random subset of coordinates, draws that subset n times, and keeps the
    vectors that pass every draw. Here the m x m Gram matrix covers all coordinates (the sketch of `RobustCompressed` subsamples
    them), so each pass works on the survivors of the previous one. DnC drops vectors in every round; `Spectral` adds a stopping
    rule.

    *Norm bound.* One pass gives none for t > 1: it detects only one of two huge, orthogonal Byzantine vectors. Put a filter
    that bounds lengths before it, as in ``"norm-clipping+dnc"``. With n >= t passes there is a bound. Either every pass drops a
    Byzantine vector, and none is left; or some pass drops only honest ones. In that pass, let b <= t of the k vectors be
    Byzantine and h = k - b honest, with norms at most R. Along v, let mu >= 0 be the mean, and D the largest distance of a
    Byzantine vector from it. A dropped honest vector is farther, so D <= R + mu. The sum along v is k mu <= h R + b (mu + D),
    so that R + mu <= 2 h R / (h - b). All other distances are at most R + mu, too, and lambda_1 <= k (2 h R / (h - b))^2.
    Further drops do not raise lambda_1. Of the l = m - n q vectors at the end at most t are Byzantine, and their mean is within
    sqrt(t lambda_1 / (l (l - t))) of that of the honest ones, as for `Spectral`.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import DnC, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([DnC(trim=1)], Vectors.of_gram(x @ x.T))
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    factor: float = 1.0
    iterations: int = 1

    name: ClassVar[str] = "dnc"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.factor < math.inf, "factor", self.factor, "positive and finite")
        require(isinstance(self.iterations, int) and self.iterations >= 1, "iterations", self.iterations, "at least 1")

    def least(self, trim: int) -> int:
        """Return the minimum number of input vectors: enough for an honest majority (2 trim + 1), and for one to be kept."""
        return max(2 * trim, self.iterations * self._dropped(trim)) + 1

    def left(self, m: int, trim: int) -> int:
        """Return how many of the m vectors remain after all iterations, each of which drops ceil(factor * trim)."""
        return m - self.iterations * self._dropped(trim)

    def norm_bound(self, m: int, trim: int) -> float:
        """Bound the norm of the kept vectors' mean, as a multiple of the largest honest norm; inf if iterations < ``trim``."""
        left = self.left(m, trim)
        honest = left + self._dropped(trim) - trim
        if self.iterations < trim or honest <= trim or left <= trim:
            return math.inf
        return 1 + 2 * honest / (honest - trim) * math.sqrt(trim * m / (left * (left - trim)))

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """In each iteration, drop the vectors farthest along the top principal direction; stop if the rest are all equal."""
        kept = np.arange(len(vectors))
        for _ in range(self.iterations):
            gram = vectors.gram[np.ix_(kept, kept)]
            values, axes = np.linalg.eigh(centred(gram))
            if is_rounding(float(values[-1]), gram):
                break
            farthest = np.argsort(-np.square(axes[:, -1]), kind="stable")[: self._dropped(trim)]
            kept = np.delete(kept, farthest)
        return kept_rows(kept, len(vectors))

    def _dropped(self, trim: int) -> int:
        """Return the number of vectors dropped per pass, ceil(factor * trim), tolerating floating-point error."""
        return math.ceil(self.factor * trim - 1e-9)

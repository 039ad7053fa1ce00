"""Spectral filters, which act on the updates that make one direction stand out."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import Filter, kept_rows
from flwr_robustcomp.filters.vectors import Beside, Matrix, Vectors, centred, is_rounding

_STEPS = 8
"""`Spectral` drops outliers in about this many batches. One at a time is slower, and was no better on a regression task."""


@dataclass(frozen=True)
class Spectral(Filter):
    """Drop the outliers along the top principal direction, while the scatter matrix's top eigenvalue is unusually large.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect: the most that is dropped, a few at a time.
    slack : float or None
        kappa > 1: drop only if the top eigenvalue exceeds kappa times the (t + 2)-th. None always drops t.
    resume_slack : float
        Above 1: once dropping has begun, it goes on until that ratio of eigenvalues is at most
        ``resume_slack``, or kappa if that is less.

    Notes
    -----
    Colluders move the mean only by adding variance in one direction, and honest noise, spread over d directions, has little
    in any one (Diakonikolas et al. 2016; DnC, Shejwalkar and Houmansadr 2021; SMEA, Allouah et al. 2023). The scatter matrix of
    k vectors, sum_i (x_i - mean) (x_i - mean)^T, has the same non-zero eigenvalues lambda_1 >= lambda_2 >= ... as their centred
    k x k Gram matrix. Below, m is the number of inputs, k the number still kept, and lambda_H the top eigenvalue of the honest
    vectors' own scatter matrix.

    *The stopping rule.* If at most t vectors are Byzantine, lambda_{t+2} <= lambda_H by Weyl's inequality: removing them shifts
    the eigenvalues by at most t places, and centring the rest on their own mean, a change of rank one, by one more. So
    lambda_{t+2} is an estimate of the honest scatter that attackers cannot raise above lambda_H. Without an attack, nothing is
    dropped unless one honest direction has over kappa times the variance of the (t + 2)-th. If honest coordinates are
    independent with equal variance, lambda_1 / lambda_{t+2} is the edge of the Marchenko-Pastur law over its quantile at
    1 - t / min(d, m). That is below 3 for t <= m/4 and d >= m, and worst at d = m. With far fewer dimensions than vectors it
    grows. For d <= t + 1 there is no estimate at all, and t vectors are always dropped.

    *Three or four vectors* have too few eigenvalues for this rule. With t = 1, lambda_H is then estimated by the smallest
    lambda_1 of the subsets that leave one vector out, which SMEA minimises. One subset is honest, so this too is at most
    lambda_H. This estimate is tighter, and with so few vectors the eigenvalues differ little. So the threshold is lowered to
    1 + (kappa - 1) / 4, 1.5 by default. In few dimensions honest eigenvalues differ by a factor of about (1 + sqrt(m / d))^4.
    The threshold is multiplied by that, up to 2 kappa.

    *Weights.* A vector is kept if it is trusted, or weighs more than filters may still drop (`Weights`). The search continues
    among the others. The two bounds below are for equal weights.

    *Two thresholds.* ``slack`` must be high so that honest rounds pass, but then it would also pass the last few colluders.
    Once it is exceeded, an attack is likely, and an extra drop costs less than a kept colluder. So the filter continues down to
    ``resume_slack``. This is the hysteresis of edge detectors (Canny 1986).

    *Bias bound.* Let b <= t of the k vectors be Byzantine when the filter stops at either threshold, kappa, and let Delta be
    the distance between their mean and the honest mean. Along that line the scatter is at least b (1 - b/k) Delta^2 <= lambda_1
    <= kappa lambda_H, so the mean of all is off the honest one by b Delta / k <= sqrt(kappa b lambda_H / (k (k - b))): with
    lambda_H = k sigma^2 that is about sigma sqrt(kappa b / k), the order that no rule can beat for honest vectors of covariance
    at most sigma^2 I (Diakonikolas et al. 2016). Honest vectors that were dropped cost at most as much again. If t vectors are
    dropped before the stopping rule is met, only `norm_bound` holds.

    *Norm bound*, with R the largest honest norm and h the number of honest vectors. If a threshold stops the filter, the bias
    above is at most R sqrt(kappa b / k), as lambda_H <= h R^2. If it drops t vectors and all are Byzantine, none is left.
    Otherwise look at the step that first drops an honest vector j. Let u be the leading direction, mu >= 0 the mean along it,
    a_i the distance from mu of vector i along u, and D the largest. The filter drops the q = ceil(t / 8) largest, and none
    below D / sqrt(2). So D <= sqrt(2) a_j <= sqrt(2) (R + mu), and at most n = q - 1 Byzantine vectors are farther from mu than
    j. The b' Byzantine vectors that are left add up to at least k mu - h R along u, and to at most b' mu + B (R + mu), where
    B = b' + (sqrt(2) - 1) n. Hence R + mu <= 2 h R / (h - B), and lambda_1 <= k D^2 <= k (c R)^2 with
    c = 2 sqrt(2) h / (h - B). Dropping more does not raise lambda_1. So the final mean is within
    c R sqrt(t m / ((m - t) (m - 2 t))) of the kept honest vectors' mean.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Spectral, Vectors, chain
    >>> x = np.array([[1.0, 0.0], [1.0, 0.1], [1.0, -0.1], [1.1, 0.0], [-9.0, 0.0]])
    >>> chain([Spectral(trim=1)], Vectors.of_gram(x @ x.T))
    array([0.25, 0.25, 0.25, 0.25, 0.  ])
    """

    slack: float | None = 3.0
    resume_slack: float = 1.5

    name: ClassVar[str] = "spectral"
    shares: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.slack is None or 1 < self.slack < math.inf, "slack", self.slack, "above 1 and finite, or None")
        require(1 < self.resume_slack < math.inf, "resume_slack", self.resume_slack, "above 1 and finite")

    def least(self, trim: int) -> int:
        """Return the minimum number of input vectors: 2 trim + 3, or 2 trim + 1 if trim <= 1.

        The stopping rule needs trim + 2 eigenvalues of the scatter matrix, even after ``trim`` vectors have been dropped.
        """
        return 2 * trim + (3 if trim > 1 else 1)

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, because at most ``trim`` vectors are dropped."""
        return m - trim

    def norm_bound(self, m: int, trim: int) -> float:
        """Bound the norm of the kept vectors' mean, as a multiple of the largest honest norm; may be inf for trim near m/2."""
        honest, crowd = m - trim, trim + (math.sqrt(2) - 1) * (math.ceil(trim / _STEPS) - 1)
        if honest <= crowd:
            return math.inf
        stopped = math.sqrt(max(self.slack or 0.0, self.resume_slack) * (2 if m < 5 else 1) * trim / (m - trim))
        spent = 2 * math.sqrt(2) * honest / (honest - crowd) * math.sqrt(trim * m / ((m - trim) * (m - 2 * trim)))
        return 1 + max(stopped, spent)

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Drop outliers along the top principal direction until its eigenvalue no longer stands out, or ``trim`` are gone."""
        m, d, slack = len(vectors), vectors.dimension, self.slack
        examined, most = np.arange(m), math.ceil(trim / _STEPS)
        # Most rounds pass the test, and eigenvalues alone cost a third of a full decomposition.
        if trim and self.is_quiet(vectors.gram, trim, d=d):
            return kept_rows(examined, m)
        dropped: list[int] = []
        while (left := trim - len(dropped)) > 0 and examined.size >= trim + (3 if trim > 1 else 2):
            gram = vectors.gram[np.ix_(examined, examined)]
            values, eigenvectors = np.linalg.eigh(centred(gram))
            if slack is not None and _is_met(gram, values, trim, min(slack, self.resume_slack) if dropped else slack, d):
                break
            # The remaining vectors are identical up to rounding, so the eigenvector is meaningless.
            if is_rounding(float(values[-1]), gram):
                break
            shares = np.square(eigenvectors[:, -1])
            worst = np.argsort(-shares, kind="stable")[: min(most, left)]
            # If one vector dominates the direction, do not fill the batch with vectors that barely contribute.
            worst = worst[shares[worst] >= shares[worst[0]] / 2]
            for index in examined[worst].tolist():
                if vectors.weights is None or vectors.weights.may_drop([*dropped, index]):
                    dropped.append(index)
            examined = np.delete(examined, worst)  # an undroppable vector must not mask the next outlier
        return kept_rows(np.delete(np.arange(m), dropped), m)

    def is_quiet(self, gram: Matrix, trim: int, d: float = math.inf) -> bool:
        """Whether no eigenvalue of the centred Gram matrix stands out, so nothing is dropped; False if ``slack`` is None.

        The largest must be at most ``slack`` times the (trim + 2)-th. The dimension d matters only below five vectors.
        """
        values: Matrix = np.asarray(np.linalg.eigvalsh(centred(gram)), np.float64)
        return self.slack is not None and _is_met(gram, values, trim, self.slack, d)


def _is_met(gram: Matrix, values: npt.NDArray[np.floating[Any]], trim: int, slack: float, d: float) -> bool:
    """Whether the spectral filter may stop: the top eigenvalue is at most ``slack`` times the (trim + 2)-th largest.

    ``values`` holds the ascending eigenvalues of the centred Gram matrix. Fewer than five vectors with trim 1 use a
    leave-one-out test on ``gram`` and the dimension d instead; see `Spectral`.
    """
    if trim == 1 and len(gram) < 5:
        others = (np.delete(np.delete(gram, i, axis=0), i, axis=1) for i in range(len(gram)))
        honest = min(np.linalg.eigvalsh(centred(rest))[-1] for rest in others)
        threshold = min(2 * slack, (1 + (slack - 1) / 4) * (1 + math.sqrt(len(gram) / d)) ** 4)
        return bool(values[-1] <= threshold * max(honest, 0.0))
    return bool(values[-1] <= slack * max(values[-trim - 2], 0.0))


@dataclass(frozen=True)
class Directions(Filter):
    """Apply the spectral filter to the normalised vectors, to detect colluders by direction regardless of norm.

    Parameters
    ----------
    trim : int or float
        t, the number of Byzantine vectors to expect: the most that is dropped, a few at a time.
    slack, resume_slack : float
        As for `Spectral`, for the scatter of the unit vectors.

    Notes
    -----
    The Gram matrix of the unit vectors holds the pairwise cosines; a zero vector stays zero. The stopping rule and the
    guarantee are those of `Spectral`, with 1 as the largest honest norm. The guarantee concerns only directions: the mean of
    the unit vectors that are kept is near that of the honest ones.

    *Use it before* `Spectral`. With non-IID data, honest norms differ, and a long honest update can dominate the scatter.
    `Spectral` then drops that node in every round and misses colluders of honest norm. Normalising avoids both. But it hides
    Byzantine clients that differ only in norm, such as those with wrong labels, which `Spectral` finds.

    *Norm bound.* There is none. Put a filter before it that bounds lengths (`NormClipping`, `Length`), as in
    ``"loose-clipping+directions+spectral"``.

    *The trim* is shared: each vector that this filter drops lowers the ``trim`` of a later `Spectral` by one.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters import Directions, Spectral, Vectors, chain
    >>> honest = np.array([[9.0, 1.0, 0.0], [0.3, 0.0, 0.1], [1.0, -0.2, 0.1], [0.5, 0.1, -0.1], [2.0, 0.0, -0.3]])
    >>> x = np.vstack([honest, [[-0.4, 0.0, 0.0]]])  # short, and against all others
    >>> chain([Directions(trim=1)], Vectors.of_gram(x @ x.T)).round(1)
    array([0.2, 0.2, 0.2, 0.2, 0.2, 0. ])
    """

    slack: float = 3.0
    resume_slack: float = 1.5

    name: ClassVar[str] = "directions"
    spends: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        require(1 < self.slack < math.inf, "slack", self.slack, "above 1 and finite")
        require(1 < self.resume_slack < math.inf, "resume_slack", self.resume_slack, "above 1 and finite")

    def least(self, trim: int) -> int:
        """Return the minimum number of inputs, which is the same as for `Spectral`."""
        return Spectral().least(trim)

    def left(self, m: int, trim: int) -> int:
        """Return m - trim, because at most ``trim`` vectors are dropped."""
        return m - trim

    def combine(self, vectors: Vectors, trim: int) -> Matrix:
        """Run the spectral filter on the vectors scaled to unit norm, and return the selection matrix of those it keeps."""
        units = Vectors.of_gram(vectors.cosines, Beside(weights=vectors.weights, dimension=vectors.dimension))
        return Spectral(trim, self.slack, self.resume_slack).combine(units, trim)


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

"""Our error bounds for the spectral filter, which drops outliers along the top principal direction, on compressed updates."""

from __future__ import annotations

import math
from collections.abc import Sequence

from flwr_robustcomp.errors import require


def stopped_bias(slack: float, byzantine: int, kept: int, scatter: float) -> float:
    """Return the largest shift of the mean that b Byzantine vectors among k kept ones can cause once the spectral filter stops.

    Parameters
    ----------
    slack : float
        kappa: a filter that may drop t vectors stops once the scatter matrix's eigenvalues have lambda_1 <= kappa lambda_{t+2}.
    byzantine, kept : int
        The counts b and k, with 0 <= b <= t and k > b.
    scatter : float
        The largest eigenvalue lambda_H of the kept honest vectors' scatter matrix about their mean, not divided by their
        number.

    Returns
    -------
    float
        The largest distance between the mean of all k and that of the honest among them.

    Notes
    -----
    Let Delta be the distance between honest and Byzantine mean, u the direction. The scatter of all k along u is at least the
    between-group scatter b (k - b) / k Delta^2. It is at most lambda_1 <= kappa lambda_{t+2} <= kappa lambda_H, by Weyl's
    inequality (`filters.Spectral`). The mean moves by b Delta / k. The attack ``under-eigenvalue`` nearly attains this.
    """
    require(0 <= byzantine < kept, "byzantine", byzantine, f"in [0, kept = {kept})")
    return math.sqrt(slack * byzantine * scatter / (kept * (kept - byzantine)))


def honest_loss(lost: int, honest: int, scatter: float) -> float:
    """Return the largest shift of the mean of h = ``honest`` vectors when any r = ``lost`` of them are dropped.

    ``scatter`` is the largest eigenvalue of the h vectors' scatter matrix. If the means of the dropped and the kept vectors are
    Delta apart, the mean moves by r Delta / h, and r (h - r) / h Delta^2 <= ``scatter``.
    """
    require(0 <= lost < honest, "lost", lost, f"in [0, honest = {honest})")
    return math.sqrt(lost * scatter / (honest * (honest - lost)))


def payload_scatter(scatter: float, squares: float, delta: float) -> float:
    """Return an upper bound on the largest eigenvalue of the vectors' scatter matrix after compression.

    Parameters
    ----------
    scatter : float
        Largest eigenvalue of the scatter matrix of the uncompressed vectors x_i about their mean.
    squares : float
        sum_i ||x_i||^2.
    delta : float
        The contraction factor of the compressor Q: each error e_i = Q(x_i) - x_i has ||e_i||^2 <= (1 - delta) ||x_i||^2.

    Notes
    -----
    By Minkowski's inequality, compression raises the square root of the scatter along a unit vector u by at most sqrt(sum_i
    <e_i, u>^2) <= sqrt((1 - delta) sum_i ||x_i||^2). The bound is attained if all compression errors lie along one direction.
    If they are independent, `rounding_scatter` gives a larger effective delta.
    """
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    return (math.sqrt(scatter) + math.sqrt((1 - delta) * squares)) ** 2


def rounding_scatter(steps: Sequence[float], dimension: int, *, failure: float = 0.01) -> float:
    """Return a high-probability bound on the scatter of independent, unbiased rounding errors in any direction.

    Parameters
    ----------
    steps : sequence of float, shape (m,)
        For each of the m vectors x_i, the largest distance Delta_i between neighbouring quantisation levels.
    dimension : int
        The number of coordinates d.
    failure : float
        The probability p in (0, 1) that the bound may fail.

    Returns
    -------
    float
        A bound on max_u sum_i <e_i, u>^2 over unit vectors u, with e_i = Q(x_i) - x_i.

    Notes
    -----
    *Scope.* Each coordinate, of the vector or of a rotation of it, is rounded to one of two levels independently and without
    bias, as in `RotatedQuantizer` and in `QSGD` with ``contraction=False``. In `Arraywise`, `Drive` and `Eden` only the
    rotation is random, and all nodes share it: equal vectors have equal errors, with the unbiased scale, too. For them only
    `payload_scatter` is proved.

    *The bound* is pi/8 (D (sqrt(d) + sqrt(2 log(1/p))) + sqrt(sum_i Delta_i^2))^2, D the largest step. With equal steps that is
    about pi/2 times Delta^2 / 4 (sqrt(d) + sqrt(m))^2, which is what coordinates halfway between two levels have. The matrix
    Bernstein inequality has Delta^2 / 2 max(d, m) log((d + m) / p), which is more for all but the smallest d and m.

    *Proof.* Let X have mean 0 and lie in an interval of length 1, and let g be standard normal, k = sqrt(pi/8). Then E f(X) <=
    E f(k g) for every convex f. It is enough to look at f(x) = (x - t)^+ with t in [0, 1], and at the two ends of the interval.
    There E(X - t)^+ is at most (1 - t)^2 / 4. With h(t) = E(k g - t)^+ - (1 - t)^2 / 4, h(0) = h'(0) = 0. h' first grows, then
    falls, and is negative at 1, where h is positive. So h >= 0. Put in one entry after the other, this bounds E exp(s ||E||), E
    the d x m matrix of errors, by that of k G diag(Delta), G standard normal. The norm of G diag(Delta) has a mean of at most
    D sqrt(d) + sqrt(sum_i Delta_i^2) (Chevet 1978) and is D-Lipschitz in G: Gaussian concentration and Markov's inequality.

    *As a delta.* `payload_scatter`, `filtered_contraction` and `filtered_floor` use delta only for sum_i <e_i, u>^2 <= (1 -
    delta) sum_i ||x_i||^2, for every u. This also bounds the length of the mean error. So 1 - rounding_scatter / sum_i
    ||x_i||^2 can take the place of delta, where it is positive.

    *Steps of a rotation.* No coordinate of a rotated block of d is longer than ||x_i|| sqrt(2 log(2 d m / p) / d), for all i at
    once, except with probability p (Hoeffding's inequality). With k levels, Delta_i is at most twice that over k - 1. The
    scatter is then of order log(d m) (1 + m / d) max ||x_i||^2 / k^2: while m < d, it hardly grows with m.

    Examples
    --------
    >>> from flwr_robustcomp.theory.spectral_filter import rounding_scatter
    >>> round(rounding_scatter([0.1] * 80, dimension=1000), 1)  # 200 if all errors were along one line: 0.1^2 / 4 * 1000 * 80
    7.5
    """
    require(len(steps) >= 1 and min(steps) >= 0, "steps", steps, "at least one number, none negative")
    require(dimension >= 1, "dimension", dimension, "at least 1")
    require(0 < failure < 1, "failure", failure, "in (0, 1)")
    sides = max(steps) * (math.sqrt(dimension) + math.sqrt(2 * math.log(1 / failure))) + math.hypot(*steps)
    return math.pi / 8 * sides**2


def filtered_contraction(
    alpha: float, delta: float, *, slack: float = 3.0, lost: float = 0.0, dissimilarity: float = 0.0
) -> float:
    """Return the bound on the spectrally filtered aggregate's error, relative to ||grad F||; descent is guaranteed below 1.

    Parameters
    ----------
    alpha : float
        Share of Byzantine nodes, all of them kept, in [0, 1/2).
    delta : float
        Contraction parameter of the compressor, for every x.
    slack : float
        kappa, the eigenvalue ratio at which the filter stops dropping updates; see `stopped_bias`.
    lost : float
        rho, share of all nodes that are honest and dropped; alpha + rho < 1.
    dissimilarity : float
        Heterogeneity B: for some constant G, the h honest gradients have (1/h) sum ||g_i - grad F||^2 <= G^2 + B^2 ||grad
        F||^2, grad F being their mean (Allouah et al. 2023, "Robust distributed learning: tight error bounds and breakdown
        point under data heterogeneity").

    Notes
    -----
    Let s = sqrt(1 - delta) and R^2 = (1/h) sum ||g_i||^2 <= G^2 + (1 + B^2) ||grad F||^2. The error has three parts: the mean
    compression error, at most s R, which no filter sees; the shift by kept Byzantine nodes (`stopped_bias`); and that by
    dropped honest nodes (`honest_loss`). The scatter of the payloads is at most h (sqrt(G^2 + B^2 ||grad F||^2) + s R)^2
    (`payload_scatter`; the largest eigenvalue is at most the trace). With (1 - rho) m of m nodes kept, and sqrt(x + y) <=
    sqrt(x) + sqrt(y), the aggregate g has

        ||g - grad F|| <= c ||grad F|| + c_0 G,   c = s sqrt(1 + B^2) + a (B + s sqrt(1 + B^2)),   c_0 = s + a (1 + s),
        a = sqrt(kappa alpha (1 - alpha) / ((1 - rho) (1 - rho - alpha))) + sqrt(rho / (1 - alpha - rho)).

    The result is c, and c_0 is `filtered_floor`. For rho = 0, a = sqrt(kappa alpha). Both terms of compression are worst cases
    in which all errors point the same way; for IID nodes without compression c = 0, which norm thresholding does not have.
    """
    a = _amplification(alpha, slack, lost)
    s = _residual(delta)
    r = math.sqrt(1 + dissimilarity**2)
    return s * r + a * (dissimilarity + s * r)


def filtered_floor(alpha: float, delta: float, *, slack: float = 3.0, lost: float = 0.0) -> float:
    """Return a bound on the spectral filter's aggregation error at the optimum, in units of the honest gradients' spread.

    ``alpha`` is the Byzantine share, ``delta`` the contraction factor, and ``lost`` the share of nodes that are honest but
    dropped. The filter stops at the eigenvalue ratio ``slack``. The result is c_0 in `filtered_contraction`.
    """
    a = _amplification(alpha, slack, lost)
    return _residual(delta) * (1 + a) + a


def _residual(delta: float) -> float:
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    return math.sqrt(1 - delta)


def _amplification(alpha: float, slack: float, lost: float) -> float:
    """Return the bound on the shift of the spectrally filtered mean, in units of the honest updates' root mean square spread.

    ``alpha`` and ``lost`` are the shares of nodes that are Byzantine but kept, and honest but dropped. ``slack`` is the
    eigenvalue ratio at which the filter stops.
    """
    require(0 <= alpha < 0.5, "alpha", alpha, "in [0, 0.5)")
    require(slack > 1, "slack", slack, "above 1")
    require(0 <= lost < 1 - alpha, "lost", lost, f"in [0, {1 - alpha:g})")
    bias = math.sqrt(slack * alpha * (1 - alpha) / ((1 - lost) * (1 - lost - alpha)))
    return bias + math.sqrt(lost / (1 - alpha - lost))

"""Bounds on the sampling error of honest gradients (the paper's equations 2 and 3), and the error floor that it causes."""

from __future__ import annotations

import math

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.conditions import Form, Theorem


def epsilon_1(
    nu: float, dimension: int, samples: int, lipschitz: float, *, diameter: float | None = None, directional: bool = False
) -> float:
    """Return epsilon_1 (the paper's Lemma 2), a bound on any honest node's gradient error ||grad F_i(w) - grad F(w)|| at any w.

    Parameters
    ----------
    nu : float
        The sub-exponential scale v > 0 of the loss's partial derivatives (Assumption 2).
    dimension, samples : int
        The number of coordinates d, and the number n of data points per node.
    lipschitz : float
        The paper's L-hat, L^ = sqrt(sum_k L_k^2), where L_k is the Lipschitz constant of the k-th partial derivative
        (Assumption 1).
    diameter : float, optional
        Diameter D of the parameter space W (section 2). It selects the corrected form below instead of equation (2) as printed.
    directional : bool
        Whether <grad f(w, z), u> is v-sub-exponential for every unit vector u, not only for the d axes. Needs ``diameter``.

    Notes
    -----
    For m nodes with a Byzantine share alpha, the paper prints the bound v sqrt(d) max(a, sqrt(a)) + 1/n, a = (d/n) log(1 + 2 n
    L^ d). The probability claimed for it, 1 - 2 (1 - alpha) m d / (1 + n L^ D)^d, does not follow: a 1/(2 n L^)-cover of W has
    up to (1 + 2 n L^ D)^d points, each fails with probability 2 d exp(-n a) = 2 d (1 + 2 n L^ d)^(-d), and the union over the
    cover is 2 d ((1 + 2 n L^ D) / (1 + 2 n L^ d))^d: at least 2 d, no bound at all, unless D < d. Moreover Definition 1 gives
    exp(-(n/2) min(t/v, t^2/v^2)) by Chernoff's argument (lambda = t/v^2 up to t = v, 1/v beyond), not exp(-n min(...)).

    With ``diameter``, a = (4 d/n) log(1 + 2 n L^ D): each point fails with probability 2 d (1 + 2 n L^ D)^(-2d) and the union
    bound gives `failure_probability`, which is below what the paper claims. Only the bound's constants change.

    *Directional*: (10/9) v max(a, sqrt(a)) + 1/n, a = (4 d/n) log(1 + 2 n L^ D) + (2 d/n) log 21. So v sqrt(d log(n) / n) takes
    the place of v d sqrt(log(n) / n). The sphere has a 1/10-net of at most 21^d points, and ||e|| <= (10/9) max <e, u> over
    its points u: the nearest one to e / ||e|| has <e, u> >= (1 - 1/10) ||e||. For one u and one point of the cover, Chernoff's
    bound as above is exp(-n a / 2) = (1 + 2 n L^ D)^(-2d) 21^(-d). The union over net and cover is (1 + 2 n L^ D)^(-d), less
    than `failure_probability`. (The usual 1/2-net has 2 in place of 10/9 and log 5 in place of log 21, which is more.)

    Where a < 1, that is 0.9 sqrt(d) / sqrt(1 + log(21) / (2 log(1 + 2 n L^ D))) times less than by coordinates. The assumption
    is stronger, too. If the partial derivatives are independent, v is the same. If they all move together, the v of directions
    is up to sqrt(d) times that of coordinates (Hoelder's inequality), and nothing is gained.

    Examples
    --------
    >>> from flwr_robustcomp.theory.error_floor import epsilon_1
    >>> by_axes, by_directions = (epsilon_1(1.0, 100, 10**5, 1.0, diameter=10.0, directional=flag) for flag in (False, True))
    >>> round(by_axes / by_directions, 1)
    8.6
    """
    _check(nu, dimension, samples, lipschitz, diameter)
    return nu * _deviation(dimension, samples, lipschitz, diameter, directional) + 1 / samples


def epsilon_2(
    nu: float,
    dimension: int,
    samples: int,
    lipschitz: float,
    *,
    nodes: int,
    alpha: float,
    diameter: float | None = None,
    directional: bool = False,
) -> float:
    """Return epsilon_2 (the paper's Lemma 3), a bound on the sampling error of the honest nodes' mean gradient.

    That mean is over N = (1 - alpha) * nodes * samples data points, for a Byzantine share ``alpha`` in [0, 1/2). The paper's
    equation (3) omits the discretisation error 1/N; passing the parameter space's ``diameter`` adds it. ``nu`` is the
    gradients' sub-exponential scale; see `epsilon_1` for the rest.
    """
    _check(nu, dimension, samples, lipschitz, diameter)
    require(nodes >= 1, "nodes", nodes, "at least 1")
    require(0 <= alpha < 0.5, "alpha", alpha, "in [0, 0.5)")
    points = (1 - alpha) * nodes * samples
    rest = 0.0 if diameter is None else 1 / points
    return nu * _deviation(dimension, points, lipschitz, diameter, directional) + rest


def failure_probability(dimension: int, samples: int, lipschitz: float, diameter: float, *, nodes: int, alpha: float) -> float:
    """Return the probability, capped at 1, that the bounds on honest gradients' sampling error (`epsilon_1`, `epsilon_2`) fail.

    A gradient over n samples violates its bound with probability at most p(n) = 2 d (1 + 2 n L D)^(-d). Here d is
    ``dimension``, L the gradient's ``lipschitz`` constant and D the parameter space's ``diameter``, which both bounds must be
    given too. For h = (1 - alpha) * nodes honest nodes with n ``samples`` each, the result is h p(n) + p(h n).
    """
    _check(1.0, dimension, samples, lipschitz, diameter)
    honest = (1 - alpha) * nodes

    def failure(points: float) -> float:
        return math.exp(math.log(2 * dimension) - dimension * math.log1p(2 * points * lipschitz * diameter))

    return min(1.0, honest * failure(samples) + failure(honest * samples))


def error_floor(
    epsilon1: float,
    epsilon2: float,
    *,
    delta: float,
    alpha: float,
    beta: float,
    lambda0: float,
    theorem: Theorem = 2,
    form: Form = "exact",
) -> float:
    """Return the error floor of the squared gradient norm: epsilon of Theorem 1 (equation 4), or of Theorem 2 (equation 6).

    Parameters
    ----------
    epsilon1, epsilon2 : float
        Bounds on the gradient error of one honest node (`epsilon_1`) and of the honest mean (`epsilon_2`).
    delta, alpha, beta : float
        The compressor's contraction factor, and the shares of Byzantine and of trimmed nodes.
    lambda0 : float
        The positive constant of Young's inequality; (1 + lambda_0) kappa^2 < 1 for the relative error kappa (`contraction`).
    theorem : {1, 2}
        The paper's theorem to apply.
    form : {"exact", "sharp", "drawn"}
        The paper's bound ("exact"), or our tighter one for a delta that holds always ("sharp") or in expectation ("drawn").

    Notes
    -----
    The floor is 2 (1 + 1/lambda_0) (((1 - alpha) / (1 - beta))^2 epsilon_2^2 + c^2 epsilon_1^2): Young's inequality splits
    kappa ||grad F|| from the rest, and (a + b)^2 <= 2 a^2 + 2 b^2 splits the rest. With s = sqrt(1 - delta), c is (s + alpha +
    beta) / (1 - beta) in (4), ((1 + beta) s + alpha + beta) / (1 - beta) in (6), s + (alpha + beta) / (1 - beta) where sharp,
    and ((1 - alpha) s + alpha + beta) / (1 - beta) where drawn.

    ``python -m benchmarks.accuracy.dimension`` compares measured floors with the lower bound of Yin et al. (2018).
    """
    require(lambda0 > 0, "lambda0", lambda0, "positive: the floor grows like 1/lambda0")
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    require(0 <= alpha <= beta < 0.5, "alpha, beta", (alpha, beta), "0 <= alpha <= beta < 0.5")
    require(form in ("exact", "sharp", "drawn"), "form", form, "exact, sharp or drawn")
    s = math.sqrt(1 - delta)
    grown = s * (1 - alpha) if form == "drawn" else s * (1 + beta) if theorem == 2 else s
    share = s + (alpha + beta) / (1 - beta) if form == "sharp" else (grown + alpha + beta) / (1 - beta)
    mean = (1 - alpha) / (1 - beta)
    return 2 * (1 + 1 / lambda0) * (mean**2 * epsilon2**2 + share**2 * epsilon1**2)


def convergence_bound(
    gap: float, smoothness: float, rounds: int, floor: float, *, kappa: float, lambda0: float, step: float | None = None
) -> float:
    """Return the upper bound on the smallest squared gradient norm in T rounds: the paper's remark 5 with explicit constants.

    Parameters
    ----------
    gap, smoothness : float
        The initial optimality gap F(w_0) - F(w*), and the smoothness constant L_F.
    rounds : int
        Number of rounds T.
    floor, kappa, lambda0 : float
        The `error_floor`, the aggregate's relative error (`conditions.contraction`), and the lambda_0 used for the floor.
    step : float, optional
        The step size times L_F, called c. It must be below (1 - K) / (2 (1 + K)), where K = (1 + lambda_0) kappa^2. The default
        is half of that limit.

    Notes
    -----
    The bound is L_F gap / (c a (T + 1)) + (1/2 + c) floor / a, with a = (1 - K)/2 - c (1 + K). It follows from the descent
    inequality in `conditions.needed_delta`.
    """
    big = (1 + lambda0) * kappa**2
    require(big < 1, "kappa", kappa, f"below {1 / math.sqrt(1 + lambda0):.4g}, or nothing converges")
    largest = (1 - big) / (2 * (1 + big))
    c = largest / 2 if step is None else step
    require(0 < c < largest, "step", c, f"in (0, {largest:.4g}), as a multiple of 1/L_F")
    a = (1 - big) / 2 - c * (1 + big)
    return smoothness * gap / (c * a * (rounds + 1)) + (0.5 + c) * floor / a


def _deviation(dimension: int, points: float, lipschitz: float, diameter: float | None, directional: bool) -> float:
    """Return a high-probability bound on the sampling error (l2 norm) of a gradient averaged over ``points`` samples.

    The result is in units of v, the gradients' sub-exponential scale, and holds on a finite cover of the parameter space.
    ``diameter`` is that space's; None selects the paper's printed formula. ``directional`` assumes the scale v in every
    direction, not only along the axes. `epsilon_1` has the derivation.
    """
    if directional:
        require(diameter is not None, "diameter", diameter, "a number where directional: the paper prints no such form")
    d_n = dimension / points
    if diameter is None:
        a = d_n * math.log1p(2 * points * lipschitz * dimension)
    else:
        a = 4 * d_n * math.log1p(2 * points * lipschitz * diameter) + (2 * d_n * math.log(21) if directional else 0.0)
    return max(a, math.sqrt(a)) * (10 / 9 if directional else math.sqrt(dimension))


def _check(nu: float, dimension: int, samples: int, lipschitz: float, diameter: float | None) -> None:
    require(nu > 0, "nu", nu, "positive")
    require(dimension >= 1, "dimension", dimension, "at least 1")
    require(samples >= 1, "samples", samples, "at least 1")
    require(lipschitz > 0, "lipschitz", lipschitz, "positive")
    require(diameter is None or diameter > 0, "diameter", diameter, "positive or None")

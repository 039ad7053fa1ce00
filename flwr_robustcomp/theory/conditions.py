"""The conditions of the paper's Theorems 1 and 2 on a compressor's contraction factor: as printed, as proved, and tightened."""

from __future__ import annotations

import bisect
import math
from typing import Literal, get_args

from flwr_robustcomp.errors import require

Theorem = Literal[1, 2]
"""The number of the paper's convergence theorem, and of the algorithm that it covers.

1 trims updates by their uncompressed norm ||x||_2 (section 4), and 2 by the compressed norm ||Q(x)||_2 (section 5).
"""

Form = Literal["stated", "exact", "sharp", "drawn", "projection", "drawn-projection"]
"""The variant of a convergence theorem's condition on the compressor's contraction factor delta.

"stated" is the printed condition, and "exact" is the one that the paper's proof needs. "sharp" tightens that proof for a delta
that holds for every random draw, and "drawn" for a delta that holds in expectation. "projection" (every draw) and
"drawn-projection" (in expectation) allow a smaller delta if the compressor is an orthogonal projection, such as top-k
(`projection.progress`).
"""


def contraction(delta: float, alpha: float, beta: float, *, theorem: Theorem = 2, form: Form = "sharp") -> float:
    """Return the relative error kappa of the norm-trimmed mean g: ||g - grad F|| <= kappa ||grad F|| + a statistical error.

    Parameters
    ----------
    delta : float
        Contraction parameter of the compressor, in (0, 1].
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    theorem : {1, 2}
        The paper's theorem to apply.
    form : {"exact", "sharp", "drawn"}
        "exact" is the paper's bound. Our tighter "sharp" needs delta for every random draw, and "drawn" only in expectation.

    Notes
    -----
    Node i of m compresses its gradient x_i to Q(x_i). epsilon_1 and epsilon_2 bound the error of an honest x_i and of the
    honest mean (equations 2 and 3). With s = sqrt(1 - delta) and G = ||grad F||, the paper's appendix bounds the kept nodes'
    errors by sums over all honest nodes and divides by (1 - beta) m: kappa = (s + 2 alpha) / (1 - beta) in Lemma 1, and ((1 +
    beta) s + 2 alpha) / (1 - beta) in Lemma 4.

    *Sharp.* The sum need not include the compression errors of trimmed nodes. Let U, T, M and B be the kept, trimmed, honest
    and Byzantine nodes. Each x_i, i in M, has ||x_i|| <= G + epsilon_1. Where a Byzantine node is kept, beta >= alpha leaves an
    honest one trimmed, whose norm is no smaller. Hence, for either algorithm,

    - an honest kept node contributes Q(x_i) - x_i, at most s (G + epsilon_1), and x_i - grad F;
    - a Byzantine kept node contributes at most (2 + s) G + (1 + s) epsilon_1: its norm is at most the sort norm of an honest
      node, which is at most (1 + s)(G + epsilon_1). In Algorithm 2 that is some ||Q(x_j)||. In Algorithm 1 it is the larger of
      ||x_j|| and ||Q(x_j)|| (`strategies.replies.validation.sort_norm`), whatever the Byzantine node reports and whatever draws
      it chose. So Theorem 1 holds against the arbitrary adversary of section 5 too. Sorted by the report alone, as printed, it
      needs ||Q(x_i) - x_i|| <= s ||x_i|| of Byzantine nodes: the restricted adversary of section 4;
    - the x_i - grad F of M & U sum to those of M, at most (1 - alpha) m epsilon_2, less those of M & T, at most beta m
      epsilon_1.

    Since |M & U| + |B & U| = (1 - beta) m and |B & U| <= alpha m, the same holds for both:

        ||g - grad F|| <= (s + 2 alpha / (1 - beta)) G + (s + (alpha + beta) / (1 - beta)) epsilon_1
                          + (1 - alpha) / (1 - beta) epsilon_2.

    *This kappa cannot be lowered* for all delta-approximate compressors: from kappa = 1 on there need be no descent. Each
    algorithm has its own example, with alpha m Byzantine nodes and a step of (1 - kappa) g:

    - Algorithm 1 as printed, sorted by ||x|| alone. All honest gradients are g, Q(g) = (1 - s) g, Q(-g) = -(1 + s) g, and
      Byzantine nodes feed -g to Q. All norms are equal, and honest nodes may be the trimmed ones.
    - Either algorithm, sorted by ||Q(x)|| or by the larger norm. That order trims the Byzantine clients of the first example,
      so take a discontinuous Q: honest gradients are arbitrarily close to g, Q(x) = (1 + s) x for the beta m that are trimmed
      and (1 - s) x for the others, and Byzantine nodes send -(1 + s) g.

    Neither example exists for projecting compressors, which need a smaller delta: `projection.progress`.

    *Drawn.* Where delta holds in expectation only, E||e_i||^2 <= s^2 ||x_i||^2 for e_i = Q(x_i) - x_i, i in M, and the order of
    the replies depends on the draws. So the expectation of one draw bounds neither the kept e_i nor the longest honest Q(x_j).
    But the kept Byzantine nodes need not be compared with the longest: |M & T| = beta m - |B & T| >= |B & U|, so each of them
    pairs with a distinct trimmed honest node j, and by the order ||Q_b|| <= ||x_j|| + ||e_j||. With J those j, for every draw

        (1 - beta) m ||g - grad F|| <= sum over (M & U) + J of ||e_i|| + |B & U| (2 G + epsilon_1) + (1 - alpha) m epsilon_2
                                       + beta m epsilon_1.

    The first sum is over different honest nodes, so it is at most that over M, whose root mean square is at most (1 - alpha) m
    s (G + epsilon_1) by Minkowski's inequality, and the recursion asks for no more than the mean of ||g - grad F||^2. Hence

        kappa = ((1 - alpha) s + 2 alpha) / (1 - beta)

    for both algorithms, whatever Byzantine nodes send, even if they see the honest draws. It is the sharp kappa at
    beta = alpha, and below the exact one of Theorem 1 wherever alpha > 0.
    """
    _check(alpha, beta, theorem, form)
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    others = "exact, sharp or drawn: the theorems state no contraction, and `progress` is for projections"
    require(form in ("exact", "sharp", "drawn"), "form", form, others)
    s = math.sqrt(1 - delta)
    if form == "sharp":
        return s + 2 * alpha / (1 - beta)
    if form == "drawn":
        return ((1 - alpha) * s + 2 * alpha) / (1 - beta)
    return (s * (1 + beta if theorem == 2 else 1) + 2 * alpha) / (1 - beta)


def needed_delta(alpha: float, beta: float, *, theorem: Theorem = 2, form: Form = "sharp", lambda0: float = 0.0) -> float:
    """Return the threshold that a compressor's contraction factor delta must exceed for the paper's Theorem 1 or 2 to apply.

    Parameters
    ----------
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    theorem : {1, 2}
        The paper's theorem to apply.
    form : {"stated", "exact", "sharp", "drawn", "projection", "drawn-projection"}
        The condition as printed ("stated"), as the paper's proof needs it ("exact"), or as we relax it (`Form`).
    lambda0 : float
        The paper's lambda_0 >= 0, from Young's inequality. 0 gives the infimum: a delta above it meets the condition for some
        lambda_0 > 0, at the price of a factor 1 + 1/lambda_0 in the error floor. The projection forms ignore it.

    Returns
    -------
    float
        At least 0. If no delta suffices, the result is infinite, or at least 1 for "stated".

    Notes
    -----
    Let gamma be the step size, L_F the smoothness of the loss F, and Delta the aggregate's error. The recursion of both proofs,
    (gamma/2 - gamma^2 L_F) ||grad F||^2 <= F(w_t) - F(w_{t+1}) + (gamma/2 + gamma^2 L_F) ||Delta||^2, gives descent for some
    gamma > 0 if and only if (1 + lambda_0) kappa^2 < 1, kappa being the aggregate's relative error (`contraction`). With r = 1
    / sqrt(1 + lambda_0), and only where the base of the square is positive, that is

        exact 1:  delta > 1 - (r (1 - beta) - 2 alpha)^2
        exact 2:  delta > 1 - ((r (1 - beta) - 2 alpha) / (1 + beta))^2
        sharp:    delta > 1 - (r - 2 alpha / (1 - beta))^2
        drawn:    delta > 1 - ((r (1 - beta) - 2 alpha) / (1 - alpha))^2

    and from `projection.progress`, whose proof needs no such inequality,

        projection:        delta > alpha / (1 - beta - alpha)
        drawn-projection:  delta > (alpha + beta) / (1 - alpha)

    The two stated thresholds are delta_0 + 4 alpha - 9 alpha^2 + 4 alpha^3 with delta_0 = 1 - r^2 (1 - beta)^2, and delta~_0 +
    4 alpha - 8 alpha^2 + 4 alpha^3 with delta~_0 = 1 - r^2 (1 - beta)^2 / (1 + beta)^2. "Stated" minus "exact" is

        1:  alpha (4 (1 - r (1 - beta)) - 5 alpha + 4 alpha^2)
        2:  4 alpha ((1 - alpha)^2 - (r (1 - beta) - alpha) / (1 + beta)^2)

    The second is never negative for beta >= alpha: at beta = alpha, r = 1 it is 4 alpha^2 (2 - 2 alpha + alpha^3) / (1 +
    alpha)^2, and it grows with beta and as r falls. The first is negative where beta < alpha (5/4 - alpha), for r = 1: there
    Theorem 1 states less than its proof uses, for example with the 20 Byzantine and 22 trimmed nodes of the experiments. It
    still holds, because "stated" >= "drawn" >= "sharp" (tests/theory/test_conditions.py checks a grid).
    """
    _check(alpha, beta, theorem, form)
    require(lambda0 >= 0, "lambda0", lambda0, "at least 0")
    r = 1 / math.sqrt(1 + lambda0)
    grown = 1 + beta if theorem == 2 else 1.0
    if form == "stated":
        square = 9 if theorem == 1 else 8
        return 1 - (r * (1 - beta) / grown) ** 2 + 4 * alpha - square * alpha**2 + 4 * alpha**3
    if form in ("projection", "drawn-projection"):
        needed = alpha / (1 - beta - alpha) if form == "projection" else (alpha + beta) / (1 - alpha)
        return needed if needed < 1 else math.inf
    if form == "sharp":
        root = r - 2 * alpha / (1 - beta)
    else:
        root = (r * (1 - beta) - 2 * alpha) / (1 - alpha if form == "drawn" else grown)
    return 1 - root**2 if root > 0 else math.inf


def is_covered(
    delta: float | None, alpha: float, beta: float, *, theorem: Theorem = 2, form: Form = "sharp", lambda0: float = 0.0
) -> bool:
    """Whether the contraction factor ``delta`` is large enough for a convergence theorem; False if it is None (no guarantee).

    ``alpha`` and ``beta`` are the shares of Byzantine and of trimmed nodes. See `needed_delta` for the rest.
    """
    return delta is not None and delta > needed_delta(alpha, beta, theorem=theorem, form=form, lambda0=lambda0)


def largest_alpha(delta: float, *, theorem: Theorem = 2, form: Form = "sharp", lambda0: float = 0.0) -> float:
    """Return the supremum of the Byzantine shares alpha that a theorem tolerates, if an equal share beta is trimmed.

    ``delta`` is the compressor's contraction factor. See `needed_delta` for the rest.

    Notes
    -----
    Let s = sqrt(1 - delta) and r = 1 / sqrt(1 + lambda_0). The aggregate's relative error kappa (`contraction`) must stay below
    r. At beta = alpha that gives (r - s) / (2 + r - s) for "sharp" and "drawn", (r - s) / (2 + r) for "exact" 1 and (r - s) /
    (2 + r + s) for "exact" 2; delta / (1 + 2 delta) for "projection" and delta / (2 + delta) for "drawn-projection". Without
    compression all are 1/3, not the 1/2 that the theorems mention: kappa reaches 1 when a third of the nodes send the negated
    honest gradient.
    """
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    if not is_covered(delta, 0.0, 0.0, theorem=theorem, form=form, lambda0=lambda0):
        return 0.0
    if form in ("projection", "drawn-projection"):
        return delta / (1 + 2 * delta) if form == "projection" else delta / (2 + delta)
    s, r = math.sqrt(1 - delta), 1 / math.sqrt(1 + lambda0)
    if form in ("sharp", "drawn"):
        return (r - s) / (2 + r - s)
    if form == "exact":
        return (r - s) / (2 + r + (s if theorem == 2 else 0.0))
    low, high = 0.0, 0.35  # where the stated condition exceeds 1; it grows up to there
    for _ in range(60):
        middle = (low + high) / 2
        covered = is_covered(delta, middle, middle, theorem=theorem, form=form, lambda0=lambda0)
        low, high = (middle, high) if covered else (low, middle)
    return low


def largest_byzantine(
    delta: float | None,
    nodes: int,
    *,
    trim: int | None = None,
    theorem: Theorem = 2,
    form: Form = "sharp",
    lambda0: float = 0.0,
) -> int | None:
    """Return the most Byzantine nodes that a convergence theorem tolerates; None if it fails even without any.

    ``delta`` is the compressor's contraction factor, and ``trim`` the number of trimmed nodes, by default equal to the
    Byzantine count. See `needed_delta` for the rest.
    """
    _check_nodes(nodes, trim or 0)

    def fails(byzantine: int) -> bool:
        beta = (byzantine if trim is None else trim) / nodes
        return not is_covered(delta, byzantine / nodes, beta, theorem=theorem, form=form, lambda0=lambda0)

    # Every condition gets harder as alpha and beta grow.
    covered = bisect.bisect_left(range((nodes + 1) // 2 if trim is None else trim + 1), True, key=fails)
    return covered - 1 if covered else None


def allowed_trims(
    delta: float | None, nodes: int, byzantine: int, *, theorem: Theorem = 2, form: Form = "sharp", lambda0: float = 0.0
) -> range:
    """Return the numbers of trimmed nodes for which a convergence theorem holds at the contraction factor ``delta``.

    The range may be empty. It starts at ``byzantine``: no theorem covers a smaller trim, and a larger one needs a larger delta.
    """
    _check_nodes(nodes, byzantine)

    def fails(trim: int) -> bool:
        return not is_covered(delta, byzantine / nodes, trim / nodes, theorem=theorem, form=form, lambda0=lambda0)

    return range(byzantine, bisect.bisect_left(range((nodes + 1) // 2), True, lo=byzantine, key=fails))


def _check(alpha: float, beta: float, theorem: int, form: str) -> None:
    require(theorem in get_args(Theorem), "theorem", theorem, "1 or 2")
    require(form in get_args(Form), "form", form, f"one of {', '.join(get_args(Form))}")
    require(0 <= beta < 0.5, "beta", beta, "in [0, 0.5)")
    require(0 <= alpha <= beta, "alpha", alpha, f"in [0, beta = {beta:g}]")


def _check_nodes(nodes: int, some: int) -> None:
    require(nodes >= 1, "nodes", nodes, "at least 1")
    require(0 <= 2 * some < nodes, "byzantine, trim", some, f"below half of the {nodes} nodes")

"""Convergence with error feedback: the paper's Theorem 3, and ours with Byzantine nodes."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.projection import largest_gradient


def feedback_contraction(delta: float, alpha: float, beta: float, *, projects: bool = False, drawn: bool = False) -> float:
    """Return the relative gradient error kappa that trimming can cause under error feedback; descent needs kappa < 1.

    Parameters
    ----------
    delta : float
        Contraction parameter of the compressor, in (0, 1].
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    projects : bool
        Whether the compressor Q is an orthogonal projection, <x, Q(x)> = ||Q(x)||^2, for every random draw.
    drawn : bool
        Whether delta holds in expectation over the draws, not for every draw.

    Notes
    -----
    With s = sqrt(1 - delta), kappa is z / (1 - s) if Q projects, and otherwise (1 + s) times that. z bounds the relative shift
    of the mean by trimming and attack (`TrimmedErrorFeedback`). kappa is 0 if no node is trimmed, whatever delta is.
    """
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    z, s = _diverted(alpha, beta, drawn), math.sqrt(1 - delta)
    return z * (1.0 if projects else 1 + s) * (1 + s) / delta  # 1 - s = delta / (1 + s)


def delta_for_feedback(alpha: float, beta: float, *, projects: bool = False, drawn: bool = False) -> float:
    """Return the contraction factor above which error feedback with norm trimming provably converges; infinite if impossible.

    ``alpha`` and ``beta`` are the Byzantine and trimmed shares, and ``drawn`` means that the factor holds only in expectation.
    Let z < 1 bound the relative shift of the mean by trimming and attack (`TrimmedErrorFeedback`). The result is 1 - (1 - z)^2
    if the compressor is an orthogonal projection (``projects``), and otherwise 4 z / (1 + z)^2.
    """
    z = _diverted(alpha, beta, drawn)
    if z >= 1:
        return math.inf
    return z * (2 - z) if projects else 4 * z / (1 + z) ** 2


@dataclass(frozen=True, kw_only=True)
class TrimmedErrorFeedback:
    """Convergence bound for compressed gradient descent with error feedback on the nodes and norm thresholding on the server.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    delta, alpha, beta
        The contraction factor, and the Byzantine and trimmed shares. They must give a `feedback_contraction` below 1.
    projects, drawn
        Whether the compressor Q is an orthogonal projection, and whether delta holds only in expectation.
    rounds : int
        Number of rounds T; gradients are taken at w_0 to w_{T-1}.
    epsilon1, epsilon2 : float
        Non-negative bounds on ||grad F_i(w) - grad F(w)|| at every w: for each honest node i, and for their mean gradient.

    Notes
    -----
    With the step size gamma, node i of m sends Q(p_i), p_i = gamma grad F_i(w_t) + e_i, and keeps the residual e_i' = p_i -
    Q(p_i), whether the server keeps its reply or not. The server sorts by ||Q(p_i)||, or by the larger of it and the reported
    ||p_i||, leaves out the beta m longest, and subtracts the mean of the others. At most alpha m nodes send arbitrary vectors.

    The paper has the algorithm in its experiments (Figure 3) and no theorem; the journal version has one: Ghosh, Maity, Kadhe,
    Mazumdar and Ramchandran, "... with Error Feedback" (IEEE JSAIT 2021, arXiv 1911.09721v5). The first general theory of error
    feedback with robust aggregation is that of Byz-EF21 (Rammal et al., AISTATS 2024), another algorithm: `ByzEF21BC`. Neither
    is restated: the theorem below, its constants and its proof are ours.

    *Theorem.* Let x = gamma L_F, s = sqrt(1 - delta), theta = s / (1 - s), rho = 1 if Q projects and 1 + s if not, z = 2 beta /
    (1 - alpha), kappa = rho z / (1 - s) and c = kappa epsilon_1 + epsilon_2. If x < 2 (1 - kappa) / ((1 + kappa) (1 + kappa + 2
    theta)), then

        mean_{t<T} ||grad F(w_t)||^2 <= ((b + sqrt(b^2 + 4 a e)) / (2 a))^2,

        a = 1 - kappa - x (1 + kappa) (theta + (1 + kappa) / 2),
        b = c + x theta (c + (1 + kappa) epsilon_1) + x (1 + kappa) c,
        e = x theta epsilon_1 c + x c^2 / 2 + gap / (gamma T).

    With a delta in expectation ("drawn") the left side is an expectation, and z = sqrt((beta + 3 alpha) / (1 - beta)).

    *Interpretation.* For small steps the floor tends to (c / (1 - kappa))^2. Without trimming that is epsilon_2^2: the (1 -
    delta) / n of equation (5) is gone, and the rest falls with the number of nodes. For alpha = beta = 0 and delta near 0 no
    theorem can allow a larger step: F(w) = L_F / 2 w^2 with Q(p) = (1 + s) p does not converge from x = 2 / (1 + 2 theta) on.

    *Proof.* Let P_t = max ||p_i|| over honest i, M. Since ||e_i'|| <= s ||p_i||,

        P_t <= gamma sum_{tau<=t} s^(t - tau) (||grad F(w_tau)|| + epsilon_1).                                        (i)

    Let u_t = w_t - mean_M e_i. Then u_{t+1} = u_t - gamma mean_M grad F_i(w_t) + r_t, where r_t is the mean of Q(p_i) over M
    less the server's. With h = (1 - alpha) m honest and k = (1 - beta) m kept vectors, b of them Byzantine, each of length rho
    P_t at most (a kept Byzantine vector hides behind a trimmed honest one),

        ||r_t|| <= rho P_t ((k - b) (1/k - 1/h) + (h - k + b) / h + b / k) = 2 rho P_t (h - k + b) / h <= rho z P_t.  (ii)

    So u_{t+1} = u_t - gamma (grad F(w_t) + z_t) and grad F(u_t) = grad F(w_t) + y_t. Let G, Y and Z be the roots of the means
    over t < T of ||grad F(w_t)||^2, ||y_t||^2 and ||z_t||^2. A convolution with s, s^2, ... is at most theta times as long:
    Y <= x theta (G + epsilon_1) by smoothness, and Z <= kappa (G + epsilon_1) + epsilon_2 = kappa G + c. The descent lemma for
    u, added up with Cauchy's inequality, gives

        G^2 - G Z - Y (G + Z) - x / 2 (G + Z)^2 <= gap / (gamma T),

    whose left side falls in Y and in Z. Put in both bounds: a G^2 - b G - e <= 0.

    *Drawn.* Take root mean squares over honest nodes and draws in place of the maximum: (i) holds by Minkowski. In (ii) pair
    each kept Byzantine vector with a distinct trimmed honest one (`contraction`). Honest vectors then have the weights 1/k -
    1/h where kept, 1/h where trimmed, and 1/h + 1/k where paired. By Cauchy's inequality ||r_t|| is at most rho P_t times the
    root of h times the sum of their squares, which is (h - k + 4 b) / k at most: (beta - alpha + 4 alpha) / (1 - beta).

    Examples
    --------
    >>> from flwr_robustcomp.theory import TrimmedErrorFeedback
    >>> run = TrimmedErrorFeedback(
    ...     gap=1.0, smoothness=1.0, delta=0.637, alpha=0.05, beta=0.05, projects=True, rounds=10_000
    ... )
    >>> round(run.kappa, 3), round(run.largest_step, 3), round(run.bound(0.1), 4)
    (0.265, 0.271, 0.0022)
    """

    gap: float
    smoothness: float
    delta: float
    alpha: float
    beta: float
    rounds: int
    epsilon1: float = 0.0
    epsilon2: float = 0.0
    projects: bool = False
    drawn: bool = False

    def __post_init__(self) -> None:
        for name in ("gap", "smoothness"):
            require(getattr(self, name) > 0, name, getattr(self, name), "positive")
        for name in ("epsilon1", "epsilon2"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")
        needed = delta_for_feedback(self.alpha, self.beta, projects=self.projects, drawn=self.drawn)
        require(self.delta > needed, "delta", self.delta, f"above {needed:.4g}, or nothing is proved")

    @property
    def kappa(self) -> float:
        """The bound on the error that trimming can cause, relative to the gradient norm; convergence needs it below 1."""
        return feedback_contraction(self.delta, self.alpha, self.beta, projects=self.projects, drawn=self.drawn)

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds."""
        grown = 1 + self.kappa
        return 2 * (1 - self.kappa) / (grown * (grown + 2 * lag_factor(self.delta))) / self.smoothness

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of ||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        x, theta, grown = step_size * self.smoothness, lag_factor(self.delta), 1 + self.kappa
        c = self.kappa * self.epsilon1 + self.epsilon2
        a = 1 - self.kappa - x * grown * (theta + grown / 2)
        b = c + x * theta * (c + grown * self.epsilon1) + x * grown * c
        e = x * theta * self.epsilon1 * c + x * c**2 / 2 + self.gap / (step_size * self.rounds)
        return largest_gradient(a, b, e)


def _diverted(alpha: float, beta: float, drawn: bool) -> float:
    """Return a bound on the distance from the norm-trimmed mean to the honest mean, relative to the honest vectors' norm.

    ``alpha`` and ``beta`` are the Byzantine and trimmed shares; ``drawn`` asks for the bound in expectation over random draws.
    """
    require(0 <= beta < 0.5, "beta", beta, "in [0, 0.5)")
    require(0 <= alpha <= beta, "alpha", alpha, f"in [0, beta = {beta:g}]")
    return math.sqrt((beta + 3 * alpha) / (1 - beta)) if drawn else 2 * beta / (1 - alpha)


@dataclass(frozen=True, kw_only=True)
class ErrorFeedback:
    """Convergence bound and step sizes for the paper's Algorithm 3: error feedback with honest nodes.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - F(w*), positive.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    lipschitz : float
        L: every local loss is L-Lipschitz, that is ||grad F_i|| <= L (Assumption 5), positive.
    delta : float
        Contraction parameter of the compressor, in (0, 1]. If it holds in expectation, so does the bound.
    rounds : int
        Number of rounds T; the iterates are w_0 to w_T.
    form : {"stated", "exact"}
        The bound as Theorem 3 states it, or with the constant that its proof gives.

    Notes
    -----
    For the step size gamma and x = gamma L_F in (0, 1), the bound on the smallest squared gradient norm is A / (x (1 - x)) + B
    x^2 / (1 - x), A = 2 L_F gap / (T + 1). The theorem states B = 8 L^2 (1 - delta) / delta^2. Its proof gives half of that: it
    drops the 1/2 of gamma L_F^2 / 2 ||e||^2 when Lemma 5 bounds the residual e. Lemma 5 is loose too. With s = sqrt(1 - delta),
    ||e_{t+1}|| <= s (||e_t|| + gamma L) sums to s / (1 - s) gamma L, and (s / (1 - s))^2 = (1 - delta) (1 + s)^2 / delta^2 <= 4
    (1 - delta) / delta^2. "exact" makes both corrections: B = L^2 (1 - delta) (1 + s)^2 / delta^2. The same holds for the root
    mean square where delta holds in expectation.

    The best step size (remark 10): the derivative of the bound vanishes where B x^3 (2 - x) = A (1 - 2 x), whose left side
    grows from 0 and whose right side falls to 0 at x = 1/2: one root, in (0, 1/2], found by bisection. For B >> A it is (A / (2
    B))^(1/3), that is gamma = (gap delta^2 / (8 L_F^2 L^2 (1 - delta) (T + 1)))^(1/3) with the stated B, and the bound 6 (gap
    L_F L)^(2/3) ((1 - delta) / delta^2)^(1/3) / (T + 1)^(2/3): the paper's rate. It is not the rate for delta near 1, where it
    would tend to 0: the step may not exceed 1 / (2 L_F), and the bound never falls below 8 L_F gap / (T + 1), which it reaches
    at delta = 1. For delta near 0 the bound is weaker than the trivial ||grad F||^2 <= L^2 until T is about 6^(3/2) L_F gap /
    (L^2 delta): rounds grow like 1/delta, that is like d for a compressor that guarantees 1/d.
    """

    gap: float
    smoothness: float
    lipschitz: float
    delta: float
    rounds: int
    form: Literal["stated", "exact"] = "stated"

    def __post_init__(self) -> None:
        for name in ("gap", "smoothness", "lipschitz"):
            require(getattr(self, name) > 0, name, getattr(self, name), "positive")
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")
        require(self.form in ("stated", "exact"), "form", self.form, "stated or exact")

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the smallest squared gradient norm of a run, for a step size in (0, 1 / ``smoothness``)."""
        x = step_size * self.smoothness
        require(0 < x < 1, "step_size", step_size, f"in (0, 1/L_F = {1 / self.smoothness:g})")
        return self._descent / (x * (1 - x)) + self._compression * x**2 / (1 - x)

    @property
    def remark_9(self) -> float:
        """The step size of the paper's remark 9, 1 / (L_F sqrt(T + 1)), which gives "compression for free".

        Over T rounds, the convergence bound's compression term then falls like 1/T, faster than its descent term, 1/sqrt(T).
        The price is slower descent: without compression, the step size 1 / (2 L_F) achieves 1/T. L_F is the smoothness.
        """
        return 1 / (self.smoothness * math.sqrt(self.rounds + 1))

    @property
    def remark_10(self) -> float:
        """The step size that minimises the convergence bound (the paper's remark 10); it is below 1 / ``smoothness``."""
        low, high = 0.0, 0.5
        for _ in range(200):
            x = (low + high) / 2
            rising = self._compression * x**3 * (2 - x) >= self._descent * (1 - 2 * x)
            low, high = (low, x) if rising else (x, high)
        return high / self.smoothness

    @property
    def remark_10_asymptotic(self) -> float:
        """The approximately optimal step size for many rounds or strong compression, in closed form; infinite if lossless."""
        if self._compression == 0:
            return math.inf
        return math.cbrt(self._descent / (2 * self._compression)) / self.smoothness

    @property
    def _descent(self) -> float:
        return 2 * self.smoothness * self.gap / (self.rounds + 1)

    @property
    def _compression(self) -> float:
        s = math.sqrt(1 - self.delta)
        constant = 8.0 if self.form == "stated" else (1 + s) ** 2
        return constant * self.lipschitz**2 * (1 - self.delta) / self.delta**2

"""Convergence bound for Byz-EF21 and Byz-DM21: compressed differences update the server's estimate of each node's gradient."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.research.primal_feedback import bound_of_descent, check_mean_smoothness, largest_fraction

__all__ = ["ByzDM21"]


@dataclass(frozen=True, kw_only=True)
class ByzDM21:
    """Convergence bound for `strategies.ByzEF21` with noisy gradients and momentum (Byz-DM21).

    The server tracks each node's momentum u_i with an estimate g_i += Q(u_i - g_i), and aggregates the estimates robustly.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive; F is the mean of the honest F_i.
    smoothness, mean_smoothness : float
        Smoothness L_F of F, and L' >= L_F with mean_i ||grad F_i(v) - grad F_i(w)||^2 <= L'^2 ||v - w||^2 over honest i.
    delta : float
        Contraction parameter of Q, in (0, 1]; for every random draw, or in expectation given the past.
    rounds : int
        Number of rounds T; gradients are taken at w_0 to w_{T-1}.
    robustness : float
        rho: under any attack, the aggregate g has ||g - mean_i g_i||^2 <= rho^2 mean_i ||g_i - mean_j g_j||^2 (honest i).
    beta : float
        Momentum coefficient, in [0, 1); 0 for none, which is Byz-EF21.
    double : bool
        Whether momentum is applied twice in a row to give u_i.
    noise : float
        sigma: the stochastic gradients a_i are independent, unbiased given the past, and E||a_i - grad F_i||^2 <= sigma^2.
    dissimilarity : float
        Heterogeneity bound zeta: mean_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 over honest i for every w.
    honest : int
        Number n of honest nodes, over which the noise averages out.
    start : float
        The root mean square of the first stochastic gradients over honest i: the estimates start at zero.

    Notes
    -----
    The algorithms are by Rammal et al. (AISTATS 2024) and by Li, Liu and Yi (AISTATS 2026). Their theorems are not restated:
    the one below, its constants and its proof are ours. `ByzEF21BC` adds a downlink and gradient-dependent heterogeneity.

    With the step size gamma, w_{t+1} = w_t - gamma g_t; m_i = beta m_i + (1 - beta) a_i; u_i = m_i, or u_i = beta u_i + (1 -
    beta) m_i; then g_i += Q(u_i - g_i). At the start m_i = u_i = a_i and g_i = 0.

    *Theorem.* Let q = beta, h = 1 - q, p the number of momenta, x = gamma L_F, s = sqrt(1 - delta), theta = s / (1 - s), Theta
    = p q / h + (1 + rho) theta L' / L_F with Theta^2 x^2 < 1 - x. Then

        mean_{t<T} E||grad F(w_t)||^2 <= c^2 / n_x^2 + 2 gap / (gamma T),   n_x^2 = 1 - Theta^2 x^2 / (1 - x),

        c = rho zeta + (rho + 1/sqrt(n)) sigma sqrt(V + V_0 / T) + (1 + rho) (theta sigma sqrt(W + V / T) + s e_0 / sqrt(delta
        T)),

    e_0 being ``start``. V is the share of the noise in a momentum, W that in its change from round to round:

        p = 1: V = h / (1 + q), W = 2 h^2 / (1 + q);    p = 2: V = h (1 + q^2) / (1 + q)^3, W = 2 h^3 / (1 + q)^3.

    The theorem holds for gamma below `largest_step` = 2 / (1 + sqrt(1 + 4 Theta^2)) / L_F.

    *Interpretation.* The floor for small steps is (rho zeta)^2 and the noise. Compression multiplies W alone. So a second
    momentum, whose W is of the order h^3 and not h^2, lets a compressor be coarser by 1 / sqrt(h) for the same floor. With
    neither momentum the noise stays as it is, however small the step. With h and gamma / h falling like T^(-1/2) and T^(-1/4)
    or slower, all but rho zeta vanishes.

    *Proof.* A capital letter is the root of an expected square, summed over t < T and averaged over honest i. (i) in the proof
    of `PrimalErrorFeedback` holds with g_t itself: D^2 + (1 - x) G^2 - R^2 <= 2 gap / gamma, R that of grad F(w_t) - g_t. Let
    N_i be the noise in u_i, and d_i = u_i - g_i. The weights of a momentum are positive with sum 1, and count the first
    gradient as if it had always been there. So the exact gradients in the u_i scatter by at most zeta, and their mean lags
    behind grad F(w_t) by a filter of the steps whose weights have the sum p q / h: at most (p q / h) x G. Noise of different
    rounds and nodes is orthogonal: N^2 <= sigma^2 (V T + V_0), its mean over nodes has 1/n of that, and its changes have at
    most sigma^2 (W T + V). V and W are the sums of squares of the weights, and of their differences; V_0 is that of the weights
    of the first gradient. The compression error has ||d_i'|| <= s (||d_i|| + ||u_i' - u_i||) in root mean squares, hence U <=
    theta (L' gamma G + sigma sqrt(W T + V)) + s e_0 / sqrt(delta). With ||grad F - g|| <= rho (zeta + N_t + U_t) + ||mean u_i -
    grad F|| + U_t and Minkowski, R <= Theta x G + c sqrt(T).

    *Departure from the publication.* Estimates start at zero and survive lost replies.

    Examples
    --------
    >>> from flwr_robustcomp.theory import ByzDM21
    >>> options = {"gap": 1.0, "smoothness": 1.0, "mean_smoothness": 1.0, "delta": 0.1, "rounds": 10**7, "robustness": 0.3}
    >>> noisy = {"beta": 0.99, "noise": 1.0, "honest": 15}
    >>> [round(ByzDM21(**options, **noisy, double=double).bound(1e-4), 3) for double in (False, True)]
    [0.081, 0.004]
    """

    gap: float
    smoothness: float
    mean_smoothness: float
    delta: float
    rounds: int
    robustness: float
    beta: float = 0.0
    double: bool = True
    noise: float = 0.0
    dissimilarity: float = 0.0
    honest: int = 1
    start: float = 0.0

    def __post_init__(self) -> None:
        require(self.gap > 0, "gap", self.gap, "positive")
        require(self.smoothness > 0, "smoothness", self.smoothness, "positive")
        check_mean_smoothness(self.smoothness, self.mean_smoothness)
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        require(0 <= self.beta < 1, "beta", self.beta, "in [0, 1)")
        for name in ("rounds", "honest"):
            require(getattr(self, name) >= 1, name, getattr(self, name), "at least 1")
        for name in ("robustness", "noise", "dissimilarity", "start"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; compression and momentum both reduce it."""
        return largest_fraction(self._lag, 0.0) / self.smoothness

    @property
    def floor(self) -> float:
        """The error floor: the limit of the bound on the squared gradient norm, for many rounds and small steps."""
        steady, changing, _ = self._shares
        return self._error(steady, changing, 0.0) ** 2

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of E||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        steady, changing, first = self._shares
        error = self._error(steady + first / self.rounds, changing + steady / self.rounds, self.start / math.sqrt(self.rounds))
        return bound_of_descent(self._lag, step_size * self.smoothness, 0.0, error, 2 * self.gap / (step_size * self.rounds))

    def _error(self, steady: float, changing: float, start: float) -> float:
        """Return the aggregate's absolute gradient error from heterogeneity, noise and compression (c in the class's theorem).

        ``steady`` is the fraction of the gradient noise's variance that remains in a node's momentum, and ``changing`` the
        fraction in the momentum's change per round. ``start`` is the initial error of the server's gradient estimates.
        """
        s, rho = math.sqrt(1 - self.delta), self.robustness
        compression = lag_factor(self.delta) * self.noise * math.sqrt(changing) + s * start / math.sqrt(self.delta)
        noise = (rho + 1 / math.sqrt(self.honest)) * self.noise * math.sqrt(steady)
        return rho * self.dissimilarity + noise + (1 + rho) * compression

    @property
    def _lag(self) -> float:
        """The gradients' effective staleness from momentum and compression, in model steps (the theorem's Theta)."""
        behind = (2 if self.double else 1) * self.beta / (1 - self.beta)
        return behind + (1 + self.robustness) * lag_factor(self.delta) * self.mean_smoothness / self.smoothness

    @property
    def _shares(self) -> tuple[float, float, float]:
        """Three factors by which momentum scales the variance of the gradient noise (the theorem's V, W and V_0).

        They are for the momentum itself, for its change per round, and for the first gradient's noise summed over all rounds.
        """
        q, h, grown = self.beta, 1 - self.beta, 1 + self.beta
        if not self.double:
            return h / grown, 2 * h**2 / grown, 1 / (h * grown)
        first = (1 + 2 * q**2 / grown + q**2 * (1 + q**2) / grown**2) / (h * grown)
        return h * (1 + q**2) / grown**3, 2 * h**3 / grown**3, first

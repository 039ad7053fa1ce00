"""Convergence bound for RoSDHB: all nodes send the same random coordinates, and the server keeps a momentum per node."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.projection import largest_gradient

__all__ = ["RoSDHB"]


@dataclass(frozen=True, kw_only=True)
class RoSDHB:
    """Convergence bound for RoSDHB: `strategies.NodeMomentum` with full participation and one random-k mask Q_t for all nodes.

    The server aggregates the momenta m_i = beta m_i + (1 - beta) Q_t(a_i) of the nodes' stochastic gradients a_i.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive; F is the mean of the honest F_i.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    omega : float
        Variance of the unbiased masks, at least 0: E||Q_t(x) - x||^2 <= omega ||x||^2; d / k - 1 where k of d
        coordinates are sent. Q_t is linear, the same for all nodes, and independent of the past.
    rounds : int
        Number of rounds T; gradients are taken at w_0 to w_{T-1}.
    robustness : float
        rho: under any attack, the aggregate g has ||g - mean_i m_i||^2 <= rho^2 mean_i ||m_i - mean_j m_j||^2 (honest i).
    beta : float
        Momentum coefficient, in [0, 1).
    noise : float
        sigma: the stochastic gradients a_i are independent, unbiased given the past, and E||a_i - grad F_i||^2 <= sigma^2.
    dissimilarity : float
        Heterogeneity bound zeta: mean_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 over honest i for every w.
    honest : int
        Number n of honest nodes, over which the noise averages out.

    Notes
    -----
    The algorithm is by Gupta et al. (2025). Their theorem is not restated: the one below, its constants and its proof are ours.
    w_{t+1} = w_t - gamma g_t, and m_i = 0 at the start.

    *Theorem.* Let q = beta, h = 1 - q, V = h / (1 + q), W = 1 + omega, x = gamma L_F, e = min(1 + sqrt(omega V), sqrt(W)), N =
    sigma / sqrt(n), R = rho (e zeta + sigma sqrt(V W)), b = x e q / h, and y = x sqrt(V W) N q / h. If b + x W / 2 < 1, then

        mean_{t<T} E||grad F(w_t)||^2 <= ((l + sqrt(l^2 + 4 a r)) / (2 a))^2,

        a = 1 - b - x W / 2,    l = y + (1 + b + x sqrt(W)) R,
        r = y R + x (W N^2 + 2 sqrt(W) N R + R^2) / 2 + gap / (gamma T).

    The theorem holds for gamma below `largest_step` = 1 / (e beta / (1 - beta) + (1 + omega) / 2) / L_F.

    *Interpretation.* The small-step floor is R^2. Without momentum it is rho^2 (1 + omega) zeta^2, which masks can attain. A
    momentum takes it down towards (rho zeta)^2: filters then see nodes as heterogeneous as their gradients are. With beta = 1 -
    1 / omega it is at most 3 (rho zeta)^2, for about a quarter of the largest step. Without momentum that step, 2 / (L_F (1 +
    omega)), is the largest there is. With momentum the proof needs shorter steps than quadratic losses do.

    *Proof.* Let x_t = mean_i Q_t(a_i), m = mean_i m_i and r_t = g_t - m. Then u_t = w_t - gamma q / h m_{t-1} moves without
    momentum: u_0 = w_0 and u_{t+1} = u_t - gamma (x_t + r_t). Given the past, x_t has the mean grad F(w_t), and E||x_t||^2 <= W
    (||grad F(w_t)||^2 + N^2). By the descent lemma for u, added up, with roots of means over t < T of expected squares: G of
    grad F(w_t), Y of grad F(u_t) - grad F(w_t) and R' of r_t,

        G^2 - Y G - (G + Y) R' - x / 2 (sqrt(W (G^2 + N^2)) + R')^2 <= gap / (gamma T).

    A momentum of vectors Q_t(v_t), v_t given the past, has a root mean square of at most e times that of the v_t: sqrt(W) times
    as a mean, and 1 + sqrt(omega V) times, as errors of different masks are orthogonal and V is the sum of the squared weights.
    Noise is orthogonal itself, and leaves sqrt(V W) times its own. So Y <= b G + y. As Q_t is linear and shared, m_i - m is
    such a momentum of the a_i - mean_j a_j, so R' <= R. Put in both.

    *Not proved:* anything against Byzantine nodes that know the masks of later rounds, as those do who have the seed of
    ``RandomK(shared=True)``. They could steer the model to where a mask hurts. With absent nodes: `DeMoA`.

    *Departure from the publication.* An absent node restarts its momentum.

    Examples
    --------
    >>> from flwr_robustcomp.theory import RoSDHB
    >>> tenth = {"gap": 1.0, "smoothness": 1.0, "omega": 9.0, "rounds": 10**6, "robustness": 0.3, "dissimilarity": 1.0}
    >>> [(round(run.floor, 2), round(run.largest_step, 3)) for run in (RoSDHB(**tenth, beta=beta) for beta in (0, 0.9, 0.99))]
    [(0.9, 0.2), (0.26, 0.05), (0.13, 0.008)]
    """

    gap: float
    smoothness: float
    omega: float
    rounds: int
    robustness: float
    beta: float = 0.9
    noise: float = 0.0
    dissimilarity: float = 0.0
    honest: int = 1

    def __post_init__(self) -> None:
        for name in ("gap", "smoothness"):
            require(getattr(self, name) > 0, name, getattr(self, name), "positive")
        require(0 <= self.beta < 1, "beta", self.beta, "in [0, 1)")
        for name in ("rounds", "honest"):
            require(getattr(self, name) >= 1, name, getattr(self, name), "at least 1")
        for name in ("omega", "robustness", "noise", "dissimilarity"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; momentum and sparser masks both reduce it."""
        return 1 / (self._behind * self._grown + (1 + self.omega) / 2) / self.smoothness

    @property
    def floor(self) -> float:
        """The error floor: the limit of the bound on the squared gradient norm, for many rounds and small steps."""
        return self._diverted**2

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of E||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        x, longer, left = step_size * self.smoothness, math.sqrt(1 + self.omega), self._diverted
        noise = self.noise / math.sqrt(self.honest)
        b, y = x * self._behind * self._grown, x * self._behind * self._noisy * noise
        linear = y + (1 + b + x * longer) * left
        rest = y * left + x / 2 * ((longer * noise) ** 2 + 2 * longer * noise * left + left**2)
        return largest_gradient(1 - b - x * longer**2 / 2, linear, rest + self.gap / (step_size * self.rounds))

    @property
    def _behind(self) -> float:
        return self.beta / (1 - self.beta)

    @property
    def _noisy(self) -> float:
        """The factor by which momentum and random sparsification together scale the gradient noise's standard deviation."""
        return math.sqrt((1 - self.beta) / (1 + self.beta) * (1 + self.omega))

    @property
    def _grown(self) -> float:
        """The factor (e in the theorem) by which random sparsification can inflate a momentum's root mean square norm."""
        return min(1 + math.sqrt(self.omega * (1 - self.beta) / (1 + self.beta)), math.sqrt(1 + self.omega))

    @property
    def _diverted(self) -> float:
        """The bound on the distance between the robust aggregate and the honest nodes' mean momentum (R in the theorem)."""
        return self.robustness * (self._grown * self.dissimilarity + self.noise * self._noisy)

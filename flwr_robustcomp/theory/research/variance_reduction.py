"""Convergence bound for Byz-DASHA-PAGE: server-side estimates of variance-reduced gradients, with unbiased compressors."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.research.primal_feedback import bound_of_descent, check_mean_smoothness, largest_fraction

__all__ = ["ByzDashaPage"]


@dataclass(frozen=True, kw_only=True)
class ByzDashaPage:
    """Convergence bound for Byz-DASHA-PAGE: `strategies.ByzEF21` with an unbiased compressor Q and the client mod `PAGE`.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive; F is the mean of the honest F_i.
    smoothness, mean_smoothness : float
        Smoothness L_F of F, and L' >= L_F with mean_i ||grad F_i(v) - grad F_i(w)||^2 <= L'^2 ||v - w||^2 over honest i.
    omega : float
        Variance of Q, at least 0: E||Q(x) - x||^2 <= omega ||x||^2 and E[Q(x)] = x, given the past.
    rounds : int
        Number of rounds T; gradients are taken at w_0 to w_{T-1}.
    robustness : float
        rho: under any attack, the aggregate g has ||g - mean_i g_i||^2 <= rho^2 mean_i ||g_i - mean_j g_j||^2 (honest i).
    probability : float
        The probability p in (0, 1] that `PAGE` computes full gradients in a round; p = 1 is Byz-DASHA.
    batch_smoothness : float
        The minibatch noise l >= 0 in gradient differences: the root mean square over honest i and minibatches B of ||(grad
        F_iB(v) - grad F_iB(w)) - (grad F_i(v) - grad F_i(w))|| is at most l ||v - w||. It falls with the root of the size of a
        minibatch.
    dissimilarity : float
        Heterogeneity bound zeta: mean_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 over honest i for every w.
    honest : int
        Number n of honest nodes with independent randomness; use 1 if all nodes share the randomness of Q.
    start : float
        The root mean square of grad F_i(w_0) over honest i: the estimates start at zero.

    Notes
    -----
    The algorithm is by Rammal et al. (AISTATS 2024), from DASHA (Tyurin and Richtarik 2023) and PAGE (Li et al. 2021). Their
    theorem is not restated: the one below, its constants and its proof are ours.

    Node i has a variance-reduced gradient h_i, which the server tracks with the estimate g_i. With the step size gamma, w_{t+1}
    = w_t - gamma g_t. In each round all nodes share one coin flip. With probability p, h_i' = grad F_i(w_{t+1}), else h_i' =
    h_i + grad F_iB(w_{t+1}) - grad F_iB(w_t). Then g_i' = g_i + Q(h_i' - h_i - a (g_i - h_i)), a = 1 / (2 omega + 1). At the
    start h_i = grad F_i(w_0), and the first message takes g_i from zero.

    *Theorem.* Let x = gamma L_F, r = sqrt(a (2 - a)), mu = 1 / (r - a sqrt(omega)), lambda = sqrt(omega) mu, and

        Theta = (rho + 1/sqrt(n)) (l sqrt((1 - p) / p) + lambda (L' + l sqrt(2 (1 - p)))) / L_F.

    If Theta^2 x^2 < 1 - x, then

        mean_{t<T} E||grad F(w_t)||^2 <= c^2 / n_x^2 + 2 gap / (gamma T),   n_x^2 = 1 - Theta^2 x^2 / (1 - x),

    with c = rho zeta + (1 + rho) mu ``start`` / sqrt(T).

    The theorem holds for gamma below `largest_step` = 2 / (1 + sqrt(1 + 4 Theta^2)) / L_F.

    *Interpretation.* The floor for small steps is (rho zeta)^2. Minibatches and compression do not raise it, and only need
    shorter steps. lambda is about 2 omega. `ByzDM21` has nearly the same for Q / (1 + omega), which contracts. But there the
    errors of nodes add up, with 1 + rho in the place of rho + 1/sqrt(n). So unbiased compressors pay where there are many nodes
    and the aggregator errs little.

    *Limits.* Coin flips, minibatches and draws of Q must be unpredictable. Byzantine clients who know the seed predict them.

    *Proof.* A capital letter is the root of an expected square, summed over t < T and averaged over honest i; G is that of g_t.
    (i) in the proof of `PrimalErrorFeedback` holds with g_t itself: D^2 + (1 - x) G^2 - R^2 <= 2 gap / gamma, R that of grad
    F(w_t) - g_t.

    Let v_i = h_i - grad F_i(w_t). It is zero after heads, and grows by noise of mean zero after tails. So V^2 <= (1 - p) (V^2 +
    l^2 gamma^2 G^2), hence V <= l sqrt((1 - p) / p) gamma G. Minibatches are independent: the mean of the v_i has V / sqrt(n).

    h_i' - h_i is the change of grad F_i, and -v_i after heads or noise after tails. The latter two have p V^2 + (1 - p) l^2
    gamma^2 G^2 at most, so the root of the sum for h_i' - h_i is H <= (L' + l sqrt(2 (1 - p))) gamma G.

    Let e_i = g_i - h_i. Then e_i' = (1 - a) e_i + Q(z_i) - z_i with z_i = h_i' - h_i - a e_i, and Q(z_i) - z_i has mean zero.
    Count the start as a round before the first, with e_i = -h_i. Then E^2 <= start^2 + (1 - a)^2 E^2 + omega (H + a E)^2, so
    r E <= start + sqrt(omega) (H + a E), and E <= mu start + lambda H. For the mean of the e_i, omega has 1/n, and the same
    steps give at most mu start + lambda H / sqrt(n).

    With ||grad F - g|| <= rho (zeta + V_t + E_t) + ||mean v_i|| + ||mean e_i|| and Minkowski, R <= Theta x G + c sqrt(T).

    *Departure from the publication.* Estimates start at zero and survive lost replies, and the coin follows from a public seed.

    Examples
    --------
    >>> from flwr_robustcomp.theory import ByzDashaPage
    >>> options = {"gap": 1.0, "smoothness": 1.0, "mean_smoothness": 1.0, "omega": 9.0, "rounds": 10**5, "robustness": 0.1}
    >>> page = ByzDashaPage(**options, honest=100, probability=0.1, batch_smoothness=1.0)
    >>> round(page.largest_step, 3), page.floor
    (0.102, 0.0)
    """

    gap: float
    smoothness: float
    mean_smoothness: float
    omega: float
    rounds: int
    robustness: float
    probability: float = 1.0
    batch_smoothness: float = 0.0
    dissimilarity: float = 0.0
    honest: int = 1
    start: float = 0.0

    def __post_init__(self) -> None:
        require(self.gap > 0, "gap", self.gap, "positive")
        require(self.smoothness > 0, "smoothness", self.smoothness, "positive")
        check_mean_smoothness(self.smoothness, self.mean_smoothness)
        require(0 < self.probability <= 1, "probability", self.probability, "in (0, 1]")
        for name in ("rounds", "honest"):
            require(getattr(self, name) >= 1, name, getattr(self, name), "at least 1")
        for name in ("omega", "robustness", "batch_smoothness", "dissimilarity", "start"):
            require(0 <= getattr(self, name) < math.inf, name, getattr(self, name), "at least 0 and finite")

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; compression and minibatch noise both reduce it."""
        return largest_fraction(self._lag, 0.0) / self.smoothness

    @property
    def floor(self) -> float:
        """The error floor: the limit of the bound on the squared gradient norm, for many rounds and small steps."""
        return (self.robustness * self.dissimilarity) ** 2

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of E||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        late = (1 + self.robustness) * self._memory * self.start / math.sqrt(self.rounds)
        error = self.robustness * self.dissimilarity + late
        return bound_of_descent(self._lag, step_size * self.smoothness, 0.0, error, 2 * self.gap / (step_size * self.rounds))

    @property
    def _memory(self) -> float:
        """The factor (mu in the theorem) by which compression errors accumulate in the server's gradient estimates."""
        return (2 * self.omega + 1) / (math.sqrt(4 * self.omega + 1) - math.sqrt(self.omega))

    @property
    def _lag(self) -> float:
        """The effective staleness of the server's gradient estimates, in model steps (the theorem's Theta)."""
        p, rough = self.probability, self.batch_smoothness
        changing = self.mean_smoothness + rough * math.sqrt(2 * (1 - p))
        behind = rough * math.sqrt((1 - p) / p) + math.sqrt(self.omega) * self._memory * changing
        return (self.robustness + 1 / math.sqrt(self.honest)) * behind / self.smoothness

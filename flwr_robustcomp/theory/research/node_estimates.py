"""Convergence bounds for the server's estimates of each node: Byz-EF21, Byz-DM21 and Byz-DASHA-PAGE."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.research.primal_feedback import bound_of_descent, check_mean_smoothness, largest_fraction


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

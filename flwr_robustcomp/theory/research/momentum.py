"""Convergence bounds for a momentum per node on the server: DeMoA and RoSDHB."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.projection import largest_gradient
from flwr_robustcomp.theory.research.primal_feedback import bound_of_descent, check_mean_smoothness, largest_fraction


def sampling_failure(nodes: int, byzantine: int, sampled: int, *, tolerated: int | None = None, rounds: int = 1) -> float:
    """Return the probability that a round samples more Byzantine nodes than a filter tolerates.

    Parameters
    ----------
    nodes, byzantine, sampled : int
        The numbers of all nodes, of Byzantine nodes, and of nodes sampled per round, uniformly without replacement.
    tolerated : int, optional
        The most Byzantine nodes allowed in a sample, such as the trim; by default any minority.
    rounds : int
        The number of independent rounds; the result is the probability that at least one fails.

    Notes
    -----
    The tail of a hypergeometric distribution. No filter that sees only one round can help if half of the sample is Byzantine.
    `DeMoA` aggregates all nodes in every round, so it only needs an honest majority overall.

    Examples
    --------
    >>> from flwr_robustcomp.theory.research.momentum import sampling_failure
    >>> round(sampling_failure(100, 20, 10), 3), round(sampling_failure(100, 20, 10, rounds=200), 3)
    (0.025, 0.994)
    """
    require(nodes >= 1, "nodes", nodes, "at least 1")
    require(0 <= byzantine <= nodes, "byzantine", byzantine, f"in [0, nodes = {nodes}]")
    require(1 <= sampled <= nodes, "sampled", sampled, f"in [1, nodes = {nodes}]")
    require(rounds >= 1, "rounds", rounds, "at least 1")
    most = (sampled - 1) // 2 if tolerated is None else tolerated
    require(most >= 0, "tolerated", most, "at least 0")
    samples = sum(
        math.comb(byzantine, bad) * math.comb(nodes - byzantine, sampled - bad)
        for bad in range(most + 1, min(byzantine, sampled) + 1)
    )
    once = samples / math.comb(nodes, sampled)
    return -math.expm1(rounds * math.log1p(-once)) if once < 1 else 1.0


@dataclass(frozen=True, kw_only=True)
class DeMoA:
    """Convergence bound for DeMoA (`strategies.NodeMomentum`): robust aggregation of per-node momenta, absent nodes' included.

    A node that replies with the stochastic gradient a_i gets the momentum m_i = beta m_i + (1 - beta) Q(a_i).

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive; F is the mean of the honest F_i.
    smoothness, mean_smoothness : float
        Smoothness L_F of F, and L' >= L_F with mean_i ||grad F_i(v) - grad F_i(w)||^2 <= L'^2 ||v - w||^2 over honest i.
    participation : float
        The probability p in (0, 1] that an honest node replies in a round, independently of the past.
    rounds : int
        Number of rounds T; gradients are taken at w_0 to w_{T-1}.
    robustness : float
        rho: under any attack, the aggregate g has ||g - mean_i m_i||^2 <= rho^2 mean_i ||m_i - mean_j m_j||^2 (all honest i).
    beta : float
        Momentum coefficient, in [0, 1).
    omega : float
        Variance of the unbiased Q, drawn anew in each round: E||Q(x) - x||^2 <= omega ||x||^2; 0 without compression.
    noise : float
        sigma: the stochastic gradients a_i are independent, unbiased given the past, and E||a_i - grad F_i||^2 <= sigma^2.
    dissimilarity : float
        Heterogeneity bound zeta: mean_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 over honest i for every w.
    honest : int
        Number n of honest nodes, over which the noise averages out.
    start : float
        The momenta's initial error: the root mean square of grad F_i(w_0) - m_i over honest i. The m_i may start at zero.

    Notes
    -----
    The algorithm is by Otsuka, Takezawa and Yamada (2026). Their theorem is not restated: the one below, its constants and its
    proof are ours. The model steps by w_{t+1} = w_t - gamma g_t, where gamma is the step size.

    *Theorem.* Let x = gamma L_F, V = (1 - beta) / (1 + beta), delta = p (1 - beta^2), s = sqrt(1 - delta), theta = s / (1 - s),
    kappa = (1 + rho) sqrt(omega V), Theta = (1 + rho) theta L' / L_F, n_x = sqrt(1 - Theta^2 x^2 / (1 - x)) and k = kappa / n_x
    < 1. Then

        mean_{t<T} E||grad F(w_t)||^2 <= ((k c + sqrt(c^2 + (1 - k^2) A)) / (1 - k^2))^2,    A = 2 gap / (gamma T),

        n_x c = (rho + kappa) zeta + (rho + 1/sqrt(n)) sigma sqrt((1 + omega) V) + (1 + rho) s e_0 / sqrt(delta T),

    e_0 being ``start``.

    The theorem holds for gamma below `largest_step` = 2 / (1 + sqrt(1 + 4 Theta^2 / (1 - kappa^2))) / L_F.

    *Interpretation.* Partial participation acts like compression with delta = p. It costs step size, not accuracy: without
    compression the floor is that of full participation. For a small p the largest step is about p (1 - beta^2) / (2 (1 + rho)
    L'); with beta = 0 and IID nodes no theorem can allow 2 p / (2 - p) / L_F. rho is that of an aggregator of all nodes. So
    it is enough that a majority of all nodes is honest, even if a round's sample has no honest majority (`sampling_failure`).
    Absent nodes used the masks of earlier rounds, so shared masks do not help as in `RoSDHB`: compression must be light, or
    beta near 1.

    *Proof.* A capital letter is the root of an expected square, summed over t < T and averaged over honest i. m_i is a sum of
    past replies, and its weights depend only on when i replied. Let d_i be grad F_i(w_t) less the same sum of exact gradients.
    Let b_i be 1 if i replies, else 0. Then

        d_i' = (1 - b_i (1 - beta)) (d_i + grad F_i(w_{t+1}) - grad F_i(w_t)),    E(1 - b_i (1 - beta))^2 = s^2,

    the first factor being independent of the second. So U <= theta L' gamma G + s e_0 / sqrt(delta) for the root U of the d_i
    and the root G of the g_t. That is the step of `ByzDM21`'s proof for a compressor with this delta. Errors of Q and noise of
    different rounds are orthogonal. V is the sum of the expected squared weights in one momentum, and of the weights of one
    reply in all later ones. So they leave sqrt(omega V) (D + zeta sqrt(T)) and sigma sqrt((1 + omega) V T), D being the root
    for grad F(w_t), and the mean over nodes has 1/sqrt(n) of the latter. Hence the root of grad F(w_t) - g_t is at most kappa D
    + Theta x G + n_x c sqrt(T), and the rest is as in `PrimalErrorFeedback`.

    *Not proved:* anything with a biased Q, or before every honest node has replied once: until then fewer are aggregated.

    *Departure from the publication.* The number of absent nodes whose momenta are aggregated is capped.

    Examples
    --------
    >>> from flwr_robustcomp.theory import DeMoA
    >>> options = {"gap": 1.0, "smoothness": 1.0, "mean_smoothness": 1.0, "rounds": 10**5, "robustness": 0.3, "beta": 0.0}
    >>> runs = [DeMoA(**options, participation=share, dissimilarity=0.5) for share in (1.0, 0.1)]
    >>> [(round(run.floor, 4), round(run.largest_step, 3), round(run.bound(0.01), 4)) for run in runs]
    [(0.0225, 1.0, 0.0245), (0.0225, 0.041, 0.0259)]
    """

    gap: float
    smoothness: float
    mean_smoothness: float
    participation: float
    rounds: int
    robustness: float
    beta: float = 0.0
    omega: float = 0.0
    noise: float = 0.0
    dissimilarity: float = 0.0
    honest: int = 1
    start: float = 0.0

    def __post_init__(self) -> None:
        require(self.gap > 0, "gap", self.gap, "positive")
        require(self.smoothness > 0, "smoothness", self.smoothness, "positive")
        check_mean_smoothness(self.smoothness, self.mean_smoothness)
        require(0 < self.participation <= 1, "participation", self.participation, "in (0, 1]")
        require(0 <= self.beta < 1, "beta", self.beta, "in [0, 1)")
        for name in ("rounds", "honest"):
            require(getattr(self, name) >= 1, name, getattr(self, name), "at least 1")
        for name in ("robustness", "omega", "noise", "dissimilarity", "start"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")
        largest = 1 / ((1 + self.robustness) ** 2 * self._left)
        require(self._kappa < 1, "omega", self.omega, f"below {largest:.4g} for this beta and robustness, or nothing is proved")

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; it shrinks with the participation rate."""
        return largest_fraction(self._lag, self._kappa) / self.smoothness

    @property
    def floor(self) -> float:
        """The error floor: the limit of the bound on the squared gradient norm, for many rounds and small steps."""
        return (self._error / (1 - self._kappa)) ** 2

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of E||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        delta = self._delta
        initial_error = (1 + self.robustness) * math.sqrt((1 - delta) / (delta * self.rounds)) * self.start
        budget = 2 * self.gap / (step_size * self.rounds)
        return bound_of_descent(self._lag, step_size * self.smoothness, self._kappa, self._error + initial_error, budget)

    @property
    def _left(self) -> float:
        """The factor V = (1 - beta) / (1 + beta) by which the momentum reduces the noise variance."""
        return (1 - self.beta) / (1 + self.beta)

    @property
    def _delta(self) -> float:
        return self.participation * (1 - self.beta**2)

    @property
    def _lag(self) -> float:
        """The effective staleness of the nodes' stored momenta, in model steps (the theorem's Theta)."""
        return (1 + self.robustness) * lag_factor(self._delta) * self.mean_smoothness / self.smoothness

    @property
    def _kappa(self) -> float:
        return (1 + self.robustness) * math.sqrt(self.omega * self._left)

    @property
    def _error(self) -> float:
        """The aggregate's absolute gradient error from data heterogeneity and gradient noise. More rounds do not reduce it."""
        noisy = (self.robustness + 1 / math.sqrt(self.honest)) * self.noise * math.sqrt((1 + self.omega) * self._left)
        return (self.robustness + self._kappa) * self.dissimilarity + noisy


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

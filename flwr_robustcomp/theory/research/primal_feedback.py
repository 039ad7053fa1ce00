"""Convergence bounds for a compressed downlink: EF21-P, alone and with a compressed uplink."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.lag import lag_factor


@dataclass(frozen=True, kw_only=True)
class PrimalErrorFeedback:
    """Convergence bound for a compressed downlink (EF21-P): nodes take gradients at their copy (replica) v of the model w.

    For their aggregate g_t and the step size gamma, w_{t+1} = w_t - gamma g_t and v_{t+1} = v_t + C(w_{t+1} - v_t).

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    delta : float
        Contraction parameter of the compressor C, in (0, 1]. If it holds in expectation given the past, so do the bounds.
    rounds : int
        Number of rounds T; gradients are taken at the replicas v_0 to v_{T-1}.
    kappa, error : float
        The aggregate's relative bias, in [0, 1), and absolute bias: ||h_t - grad F(v_t)|| <= kappa ||grad F(v_t)|| + error for
        h_t = E[g_t | v_t]. For the paper's Algorithms 1 and 2, they are `contraction` and its statistical error.
    noise : float
        The aggregate's standard deviation sigma >= 0: E ||g_t - h_t||^2 <= sigma^2 given v_t; see `sampling_noise`.
    initial_lag : float
        ||w_0 - v_0||, at least 0.

    Notes
    -----
    The method is EF21-P (Gruntkowska, Tyurin and Richtarik, ICML 2023), there with exact gradients or with compressed ones of
    honest nodes. For the order of its rate, L_F / (delta mu) log(1/eps) rounds under strong convexity, see the abstract of
    Tyurin and Richtarik, "2Direction" (NeurIPS 2023). The theorem, constants and proof here are ours.

    *Theorem.* Let x = gamma L_F, s = sqrt(1 - delta), theta = s / (1 - s), b = (1 + kappa) theta x / sqrt(1 - x), n = sqrt(1 -
    b^2), q = kappa / n. If q < 1, then

        mean_{t<T} E||grad F(w_t)||^2 <= ((q c + sqrt(c^2 + (1 - q^2) A)) / (1 - q^2))^2,
        A = 2 gap / (gamma T) + x sigma^2,
        c = (error + (1 + kappa) L_F sqrt((1 + s) ||e_0||^2 / (delta T) + s theta gamma^2 sigma^2)) / n.

    The theorem holds for gamma below `largest_step` = 2 / (1 + sqrt(1 + 4 theta^2 (1 + kappa) / (1 - kappa))) / L_F.

    *Proof.* Let e_t = w_t - v_t, and D, H, E the roots of the sums over t < T of E||grad F(w_t)||^2, E||h_t||^2, E||e_t||^2.
    The descent lemma and -2 <a, h> = ||a - h||^2 - ||a||^2 - ||h||^2 give, summed,

        D^2 + (1 - x) H^2 - R^2 <= T A,  R^2 = sum E||grad F(w_t) - h_t||^2.                                          (i)

    By smoothness ||grad F(w_t) - h_t|| <= kappa ||grad F(w_t)|| + (1 + kappa) L_F ||e_t|| + error, so by Minkowski

        R <= kappa D + (1 + kappa) L_F E + error sqrt(T).                                                             (ii)

    The lag has E||e_{t+1}||^2 <= s^2 E||e_t - gamma h_t||^2 + s^2 gamma^2 sigma^2, as the noise has mean zero. Young's
    inequality with 1 + lambda = 1/s makes that s E||e_t||^2 + s theta gamma^2 E||h_t||^2 + s^2 gamma^2 sigma^2, and the sum is

        E^2 <= (1 + s) ||e_0||^2 / delta + theta^2 gamma^2 H^2 + s theta gamma^2 sigma^2 T.                           (iii)

    So R <= u + b sqrt(1 - x) H with u = kappa D + c n sqrt(T). Over all H, (1 - x) H^2 - (u + b sqrt(1 - x) H)^2 is at least
    -u^2 / n^2, and (i) leaves D^2 - (q D + c sqrt(T))^2 <= T A; the larger root of that is the bound.

    *Interpretation.* The step may go up to `largest_step`, about delta / (2 L_F) for small delta, and this limit is the only
    cost: with kappa = error = noise = 0 the bound is 2 gap / (gamma T), that of gradient descent. No theorem for all such C can
    allow much more: F(w) = L_F/2 w^2 with C(z) = (1 + s) z does not converge from x = 2 / (1 + 2 theta) on. For a small step, n
    tends to 1 and the floor to (error / (1 - kappa))^2, that of a dense downlink. Noise costs at most 5/3 of what it costs
    there, up to half of the largest step and for kappa = error = 0.

    *Limits.* The theorem assumes one step per round along g_t, all gradients at the same v_t, and a delta that holds for the
    actual differences. Local epochs, nodes that train from another point than v_t, server momentum and Adam are not covered.
    Nor is a rotation that an adversary can predict.

    Examples
    --------
    >>> from flwr_robustcomp.theory import PrimalErrorFeedback
    >>> options = {"gap": 1.0, "smoothness": 1.0, "rounds": 1000}
    >>> [round(PrimalErrorFeedback(**options, delta=delta).largest_step, 3) for delta in (1.0, 0.637, 0.1)]
    [1.0, 0.477, 0.053]
    """

    gap: float
    smoothness: float
    delta: float
    rounds: int
    kappa: float = 0.0
    error: float = 0.0
    noise: float = 0.0
    initial_lag: float = 0.0

    def __post_init__(self) -> None:
        for name in ("gap", "smoothness"):
            require(getattr(self, name) > 0, name, getattr(self, name), "positive")
        for name in ("error", "noise", "initial_lag"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")
        require(0 <= self.kappa < 1, "kappa", self.kappa, "in [0, 1)")

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; it shrinks as the downlink compresses more."""
        return largest_fraction((1 + self.kappa) * lag_factor(self.delta), self.kappa) / self.smoothness

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of E||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        x, s, theta = step_size * self.smoothness, math.sqrt(1 - self.delta), lag_factor(self.delta)
        lag = (1 + self.kappa) * theta
        apart = (1 + s) * self.initial_lag**2 / (self.delta * self.rounds) + s * theta * (step_size * self.noise) ** 2
        c = self.error + (1 + self.kappa) * self.smoothness * math.sqrt(apart)
        budget = 2 * self.gap / (step_size * self.rounds) + x * self.noise**2
        return bound_of_descent(lag, x, self.kappa, c, budget)

    def linear_bound(self, step_size: float, mu: float) -> float:
        """Return the linear-rate bound on E[F(w_T)] - inf F, for exact gradients under the Polyak-Lojasiewicz inequality.

        Parameters
        ----------
        step_size : float
            The step size gamma. With s = sqrt(1 - delta) and x = gamma L_F for the smoothness L_F, it must satisfy
            gamma mu < 1 - s and x^2 s^2 / ((1 - s) (1 - s - gamma mu)) <= 1 - x.
        mu : float
            The constant in (0, L_F] with ||grad F(w)||^2 >= 2 mu (F(w) - inf F); strong convexity implies this inequality.

        Notes
        -----
        With the lag e_t of the nodes' model copy, let Psi_t = F(w_t) - inf F + a ||e_t||^2, a = gamma L_F^2 / (2 (1 - s - gamma
        mu)). By the descent lemma and the third step of the class's proof, Psi_{t+1} <= (1 - gamma mu) (F(w_t) - inf F) +
        (gamma L_F^2 / 2 + a s) ||e_t||^2 + (a s theta gamma^2 - gamma (1 - x) / 2) ||h_t||^2. The choice of a makes the second
        bracket (1 - gamma mu) a, and the condition makes the third at most 0. So Psi_T <= (1 - gamma mu)^T Psi_0: of the order
        L_F / (delta mu) log(1/eps) rounds, which is the paper's.
        """
        given = (self.kappa, self.error, self.noise)
        require(not any(given), "kappa, error, noise", given, "0: the linear rate is for exact gradients")
        require(0 < mu <= self.smoothness, "mu", mu, f"in (0, L_F = {self.smoothness:g}]")
        x, s = step_size * self.smoothness, math.sqrt(1 - self.delta)
        rest = self.delta / (1 + s) - step_size * mu
        fits = step_size > 0 and x <= 1 and rest > 0 and x**2 * s * lag_factor(self.delta) <= (1 - x) * rest
        require(fits, "step_size", step_size, "positive, with gamma mu and gamma L_F small enough for delta")
        a = step_size * self.smoothness**2 / (2 * rest)
        return (1 - step_size * mu) ** self.rounds * (self.gap + a * self.initial_lag**2)


def sampling_noise(nodes: int, sampled: int, dissimilarity: float) -> float:
    """Return the standard deviation sigma of the mean gradient of m' nodes, sampled from m without replacement.

    Parameters
    ----------
    nodes, sampled : int
        m and m', 1 <= m' <= m.
    dissimilarity : float
        Heterogeneity bound zeta: (1/m) sum_i ||grad F_i - grad F||^2 <= zeta^2 at every point.

    Notes
    -----
    The variance of a mean of draws without replacement, zeta^2 (m - m') / (m' (m - 1)). It is for honest nodes that are sampled
    uniformly and averaged. The mean of a trimmed sample is biased. The paper's Theorems 1 and 2 bound that bias, if a round
    samples no more Byzantine nodes than it trims. Use the single node's error epsilon_1 there in place of the mean's epsilon_2,
    and pass the resulting statistical error as `PrimalErrorFeedback.error`.
    """
    require(nodes >= 1, "nodes", nodes, "at least 1")
    require(1 <= sampled <= nodes, "sampled", sampled, f"in [1, nodes = {nodes}]")
    require(dissimilarity >= 0, "dissimilarity", dissimilarity, "at least 0")
    return dissimilarity * math.sqrt((nodes - sampled) / (sampled * max(nodes - 1, 1)))


def check_mean_smoothness(smoothness: float, mean_smoothness: float) -> None:
    """Raise `ConfigurationError` if ``mean_smoothness`` (RMS over local losses) is below the global loss's ``smoothness``."""
    least = f"at least L_F = {smoothness:g}: the mean of nodes is no rougher than they are"
    require(mean_smoothness >= smoothness, "mean_smoothness", mean_smoothness, least)


def largest_fraction(lag: float, kappa: float) -> float:
    """Return the limit on x = step size * smoothness for a convergence bound: the root of kappa^2 + (lag x)^2 / (1 - x) = 1.

    ``lag`` is the gradients' staleness in model steps, and ``kappa`` the aggregate's error relative to the true gradient.
    """
    return 2 / (1 + math.sqrt(1 + 4 * lag**2 / (1 - kappa**2)))


def bound_of_descent(lag: float, x: float, kappa: float, c: float, budget: float) -> float:
    """Return the bound on the mean squared gradient norm for descent with stale, inexact gradients; infinite if x is too large.

    ``x`` is step size times smoothness, and ``lag`` the staleness in model steps. ``kappa`` and ``c`` are the relative and the
    absolute gradient error. ``budget`` is the bound for fresh, exact gradients (A in `PrimalErrorFeedback`).
    """
    square = 1 - (lag * x) ** 2 / (1 - x) if x < 1 else 0.0
    if square <= kappa**2:  # rounding can cause this just below the largest step
        return math.inf
    n = math.sqrt(square)
    return largest_root(kappa / n, c / n, budget) ** 2


def largest_root(q: float, c: float, budget: float) -> float:
    """Return the largest D with D^2 - (q D + c)^2 <= budget, for q in [0, 1); infinite if q has been rounded up to 1."""
    if 1 - q**2 <= 0:
        return math.inf
    return (q * c + math.sqrt(c**2 + (1 - q**2) * budget)) / (1 - q**2)


@dataclass(frozen=True, kw_only=True)
class FeedbackBothWays:
    """Convergence bound for error feedback on the uplink and compressed model differences on the downlink.

    All nodes are honest, and take one gradient step per round.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    delta_up, delta_down : float
        Contraction factors in (0, 1] of the uplink compressor Q and the downlink compressor C; they may hold in expectation.
    rounds : int
        Number of rounds T; gradients are taken at the replicas (the nodes' copies of the model) v_0 to v_{T-1}.
    dissimilarity : float
        Heterogeneity bound zeta: (1/m) sum_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 for every w, at least 0.

    Notes
    -----
    With the step size gamma, node i sends Q(p_i), p_i = gamma grad F_i(v_t) + r_i, and keeps the residual r_i' = p_i - Q(p_i);
    w_{t+1} = w_t - mean Q(p_i), v_{t+1} = v_t + C(w_{t+1} - v_t); r_i = 0 and v_0 = w_0 at the start.

    *Theorem (ours).* Let theta_up and theta_down be the two compressors' lags (`lag_factor`), x = gamma L_F, U = theta_up (1 +
    2 theta_down), Theta = U + theta_down, and b = Theta x / sqrt(1 - x) < 1. Then, with A = 2 gap / (gamma T) and c = x U zeta,

        mean_{t<T} E||grad F(v_t)||^2 <= ((b c + sqrt(c^2 + (1 - b^2) A)) / (1 - b^2))^2 / (1 - x).

    It applies to the nodes' replica v_t. Unlike Theorem 3 it needs no Lipschitz losses. With IID nodes, zeta = 0,
    the rate is 1/T; else c^2 = O(gamma^2), and gamma of the order T^(-1/3) gives T^(-2/3), the rate of Theorem 3.

    Theta contains the product of the two lags, and no proof can avoid that: F(w) = L_F/2 w^2 with Q(z) = (1 + s_up) z and C(z)
    = (1 + s_down) z does not converge from x = 2 / (1 + 2 Theta) on, which `largest_step` tends to for small deltas.

    The theorem holds for gamma below `largest_step` = 2 / (1 + sqrt(1 + 4 Theta^2)) / L_F.

    *Proof.* Let r be the mean of the r_i, u_t = w_t - r_t and h_t = grad F(v_t). Then u_{t+1} = u_t - gamma h_t exactly, and
    (i) of `PrimalErrorFeedback`'s proof for u in the place of w is

        (1 - x) H^2 <= T A + L_F^2 Z^2,  Z^2 = sum E||u_t - v_t||^2.

    Residuals: the root P of the sum over t of mean_i E||r_i||^2 has P <= theta_up gamma sqrt(H^2 + zeta^2 T), by Minkowski over
    nodes and rounds. Lag: w_{t+1} - w_t = -gamma h_t - r_t + r_{t+1}, and so E <= theta_down (gamma H + 2 P) for e = w - v.
    Since u - v = e - r, Z <= E + P <= gamma (Theta H + U zeta sqrt(T)). With G = sqrt((1 - x) / T) H, that is G^2 - (b G + c)^2
    <= A.

    Examples
    --------
    >>> from flwr_robustcomp.theory.research.primal_feedback import FeedbackBothWays
    >>> drive = FeedbackBothWays(gap=1.0, smoothness=1.0, delta_up=0.637, delta_down=0.637, rounds=1000)
    >>> round(drive.largest_step, 3), round(drive.bound(0.06), 3)
    (0.123, 0.046)
    """

    gap: float
    smoothness: float
    delta_up: float
    delta_down: float
    rounds: int
    dissimilarity: float = 0.0

    def __post_init__(self) -> None:
        _check(self.gap, self.smoothness, self.delta_up, self.delta_down, self.rounds, self.dissimilarity)

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; it shrinks as either direction compresses more."""
        return largest_fraction(self._lag + lag_factor(self.delta_down), 0.0) / self.smoothness

    def bound(self, step_size: float) -> float:
        """Return the bound on the mean of E||grad F||^2 at the nodes' copy of the model, for a step below `largest_step`."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        x = step_size * self.smoothness
        if x >= 1:  # rounding can cause this just below the largest step
            return math.inf
        b = (self._lag + lag_factor(self.delta_down)) * x / math.sqrt(1 - x)
        budget = 2 * self.gap / (step_size * self.rounds)
        return largest_root(b, x * self._lag * self.dissimilarity, budget) ** 2 / (1 - x)

    @property
    def _lag(self) -> float:
        return lag_factor(self.delta_up) * (1 + 2 * lag_factor(self.delta_down))


@dataclass(frozen=True, kw_only=True)
class ByzEF21BC:
    """Convergence bound for Byz-EF21-BC: robust aggregation with compressed gradient differences up and model differences down.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive; F is the mean of the honest F_i.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    delta_up, delta_down : float
        Contraction factors in (0, 1] of the uplink compressor Q and the downlink compressor C; they may hold in expectation.
    rounds : int
        Number of rounds T; gradients are taken at the replicas (the nodes' copies of the model) v_0 to v_{T-1}.
    robustness : float
        rho: under any attack, the aggregate g has ||g - mean_i g_i||^2 <= rho^2 mean_i ||g_i - mean_j g_j||^2 over the honest
        nodes' gradient estimates g_i. Allouah et al. (2023) call rho^2 kappa; it is 2 c delta G / (G - 1) for a (delta,
        c)-robust aggregator of G honest nodes.
    mean_smoothness : float
        L' >= L_F with mean_i ||grad F_i(v) - grad F_i(w)||^2 <= L'^2 ||v - w||^2 over honest i.
    dissimilarity, growth : float
        zeta and B, mean_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 + B ||grad F(w)||^2 (honest i, every w); rho sqrt(B) < 1.

    Notes
    -----
    The algorithm is by Rammal, Gruntkowska, Fedin, Gorbunov and Richtarik (AISTATS 2024), who have rates for smooth losses,
    also under the Polyak-Lojasiewicz inequality. Their theorem is not restated: the one below, its constants and its proof are
    ours. `strategies.ByzEF21` with a downlink replica is this algorithm; `ByzDM21` has its uplink with noise and momenta.
    Norm thresholding (`contraction`) keeps no state, but needs a large delta. Here any delta > 0 will do, against whatever
    number of Byzantine nodes the aggregator withstands.

    With the step size gamma, w_{t+1} = w_t - gamma g_t, v_{t+1} = v_t + C(w_{t+1} - v_t), and g_i += Q(grad F_i(v_{t+1}) - g_i)
    on node and server; g_i = grad F_i(v_0) and v_0 = w_0 at the start.

    *Theorem.* Let x = gamma L_F, theta each compressor's `lag_factor`, kappa = rho sqrt(B), Theta = (1 + kappa) theta_down + (1
    + rho) (L' / L_F) theta_up (1 + 2 theta_down), n = sqrt(1 - Theta^2 x^2 / (1 - x)) and q = kappa / n < 1. Then

        mean_{t<T} E||grad F(w_t)||^2 <= ((q c + sqrt(c^2 + (1 - q^2) A)) / (1 - q^2))^2,

    A = 2 gap / (gamma T) and c = rho zeta / n. The floor for small steps is (rho zeta / (1 - kappa))^2: neither compressor is
    in it.

    The theorem holds for gamma below `largest_step` = 2 / (1 + sqrt(1 + 4 Theta^2 / (1 - kappa^2))) / L_F.

    *Proof.* Let h_i = grad F_i(v_t), d_i = h_i - g_i, and let a capital letter be the root of an expected square, summed over t
    and averaged over honest i. (i) of `PrimalErrorFeedback`'s proof holds with g_t itself: D^2 + (1 - x) G^2 - R^2 <= T A, R^2
    = sum E||grad F(w_t) - g_t||^2. The lag has E <= theta_down gamma G. The replica moves by e_t - gamma g_t - e_{t+1}, whose
    root V is at most (1 + 2 theta_down) gamma G. The compression error is d_i' = z - Q(z), z = d_i + grad F_i(v_{t+1}) - grad
    F_i(v_t), hence U <= theta_up L' V for the root U of the d_i. The aggregate: ||g - mean g_i|| <= rho (sqrt(zeta^2 + B ||grad
    F(v)||^2) + U_t) and ||mean g_i - grad F(v)|| <= U_t. Together R <= kappa D + rho zeta sqrt(T) + Theta x G, and the rest is
    as there.

    *Departure from the publication.* In the strategy, unlike the theorem, estimates start at zero; they survive lost replies.

    Examples
    --------
    >>> from flwr_robustcomp.theory import ByzEF21BC
    >>> options = {"gap": 1.0, "smoothness": 1.0, "delta_up": 0.1, "delta_down": 0.1, "rounds": 1000}
    >>> round(ByzEF21BC(**options, robustness=0.3, mean_smoothness=2.0, dissimilarity=0.5).floor, 4)
    0.0225
    """

    gap: float
    smoothness: float
    delta_up: float
    delta_down: float
    rounds: int
    robustness: float
    mean_smoothness: float
    dissimilarity: float = 0.0
    growth: float = 0.0

    def __post_init__(self) -> None:
        _check(self.gap, self.smoothness, self.delta_up, self.delta_down, self.rounds, self.dissimilarity)
        require(self.robustness >= 0, "robustness", self.robustness, "at least 0")
        require(self.growth >= 0, "growth", self.growth, "at least 0")
        require(self._kappa < 1, "robustness * sqrt(growth)", self._kappa, "below 1, or nothing converges")
        check_mean_smoothness(self.smoothness, self.mean_smoothness)

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds; it shrinks as either direction compresses more."""
        return largest_fraction(self._lag, self._kappa) / self.smoothness

    @property
    def floor(self) -> float:
        """The error floor of the squared gradient norm for many rounds and small steps; neither compressor affects it."""
        return (self.robustness * self.dissimilarity / (1 - self._kappa)) ** 2

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of E||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        x = step_size * self.smoothness
        budget = 2 * self.gap / (step_size * self.rounds)
        return bound_of_descent(self._lag, x, self._kappa, self.robustness * self.dissimilarity, budget)

    @property
    def _kappa(self) -> float:
        return self.robustness * math.sqrt(self.growth)

    @property
    def _lag(self) -> float:
        ratio = self.mean_smoothness / self.smoothness
        up, down = lag_factor(self.delta_up), lag_factor(self.delta_down)
        return (1 + self._kappa) * down + (1 + self.robustness) * ratio * up * (1 + 2 * down)


def _check(gap: float, smoothness: float, delta_up: float, delta_down: float, rounds: int, dissimilarity: float) -> None:
    for name, value in (("gap", gap), ("smoothness", smoothness)):
        require(value > 0, name, value, "positive")
    for name, value in (("delta_up", delta_up), ("delta_down", delta_down)):
        require(0 < value <= 1, name, value, "in (0, 1]")
    require(rounds >= 1, "rounds", rounds, "at least 1")
    require(dissimilarity >= 0, "dissimilarity", dissimilarity, "at least 0")

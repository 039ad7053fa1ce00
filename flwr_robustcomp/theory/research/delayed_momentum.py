"""Nodes that are absent from a round vote with the momentum that the server has of them: DeMoA."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.lag import lag_factor
from flwr_robustcomp.theory.research.primal_feedback import bound_of_descent, check_mean_smoothness, largest_fraction

__all__ = ["DeMoA", "sampling_failure"]


def sampling_failure(nodes: int, byzantine: int, sampled: int, *, tolerated: int | None = None, rounds: int = 1) -> float:
    """Return the probability that a round's sample of nodes has more Byzantine ones than a filter tolerates.

    Parameters
    ----------
    nodes, byzantine, sampled : int
        m, how many of them are Byzantine, and how many a round asks, uniformly and without replacement.
    tolerated : int, optional
        How many Byzantine nodes may be in the sample, such as its trim; by default every minority.
    rounds : int
        Of so many independent samples, that it happens in one at least.

    Notes
    -----
    The tail of a hypergeometric distribution. Nothing that a filter sees of one round helps where Byzantine nodes are half of
    it. `DeMoA` has all nodes vote in every round, and needs a minority of all nodes only.

    Examples
    --------
    >>> from flwr_robustcomp.theory import sampling_failure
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
    """What `strategies.NodeMomentum` runs where all absent nodes vote: m_i = beta m_i + (1 - beta) Q(a_i) for who replies.

    Parameters
    ----------
    gap : float
        F(w_0) - inf F, positive; F is the mean of the honest F_i.
    smoothness, mean_smoothness : float
        L_F, and L' >= L_F with a root mean square of ||grad F_i(v) - grad F_i(w)|| over honest i of at most L' ||v - w||.
    participation : float
        p, in (0, 1]: with this probability a round hears an honest node, whatever happened before.
    rounds : int
        T: gradients at w_0 to w_{T-1}.
    robustness : float
        rho, ||g - mean_i m_i|| <= rho (mean_i ||m_i - mean_j m_j||^2)^(1/2) over all honest i, whatever Byzantine nodes send.
    beta : float
        Of the momentum, in [0, 1).
    omega : float
        Of Q: E[Q(x)] = x and E||Q(x) - x||^2 <= omega ||x||^2, drawn anew in each round; 0 without compression.
    noise : float
        sigma, of the stochastic gradients: unbiased given the past, independent, E||a_i - grad F_i||^2 <= sigma^2.
    dissimilarity : float
        zeta, mean_i ||grad F_i(w) - grad F(w)||^2 <= zeta^2 over honest i for every w.
    honest : int
        n, how many nodes are honest: their noise averages out.
    start : float
        The root mean square of grad F_i(w_0) - m_i over honest i at the start; that of the gradients where m_i = 0.

    Notes
    -----
    The algorithm is by Otsuka, Takezawa and Yamada (2026). Their theorem is not restated: the one below, its constants and its
    proof are ours. w_{t+1} = w_t - gamma g_t.

    *Theorem.* Let x = gamma L_F, V = (1 - beta) / (1 + beta), delta = p (1 - beta^2), s = sqrt(1 - delta), theta as in
    `lag_factor`, kappa = (1 + rho) sqrt(omega V), Theta = (1 + rho) theta L' / L_F, n_x = sqrt(1 - Theta^2 x^2 / (1 - x)) and k
    = kappa / n_x < 1. Then

        mean_{t<T} E||grad F(w_t)||^2 <= ((k c + sqrt(c^2 + (1 - k^2) A)) / (1 - k^2))^2,    A = 2 gap / (gamma T),

        n_x c = (rho + kappa) zeta + (rho + 1/sqrt(n)) sigma sqrt((1 + omega) V) + (1 + rho) s e_0 / sqrt(delta T),

    e_0 being ``start``.

    *What it says.* Being heard rarely is like being compressed: p is a delta. It costs step size, and not accuracy: without
    compression the floor is that of full participation. For a small p the largest step is about p (1 - beta^2) / (2 (1 + rho)
    L'); with beta = 0 and nodes alike no theorem can allow 2 p / (2 - p) / L_F. rho is that of an aggregator of all nodes. So
    it is enough that a majority of all nodes is honest, where in the sample of a round it may not be (`sampling_failure`). The
    masks of absent nodes are those of other rounds, so that sharing them no longer helps, unlike in `RoSDHB`: there has to be
    little compression, or a beta near 1.

    *Proof.* Capitals are roots of sums over t < T of expected squares, over honest i of their mean too. m_i is a sum of past
    replies, and its weights depend on nothing but when i was heard. Let d_i be grad F_i(w_t) less the same sum of exact
    gradients. Let b_i be 1 if i is heard, else 0. Then

        d_i' = (1 - b_i (1 - beta)) (d_i + grad F_i(w_{t+1}) - grad F_i(w_t)),    E(1 - b_i (1 - beta))^2 = s^2,

    the first factor being independent of the second. So U <= theta L' gamma G + s e_0 / sqrt(delta) for the root U of the d_i
    and the root G of the g_t. That is the step of `ByzDM21`'s proof for a compressor with this delta. Errors of Q and noise of
    different rounds are orthogonal. V is the sum of the expected squared weights in one momentum, and of the weights of one
    reply in all later ones. So they leave sqrt(omega V) (D + zeta sqrt(T)) and sigma sqrt((1 + omega) V T), D being the root
    for grad F(w_t), and the mean over nodes has 1/sqrt(n) of the latter. Hence the root of grad F(w_t) - g_t is at most kappa D
    + Theta x G + n_x c sqrt(T), and the rest is as in `PrimalErrorFeedback`.

    *Not proved:* anything with a biased Q, or before every honest node was heard once: until then fewer vote.

    *Departure from the publication.* The number of absent voters is capped.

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
        """The gamma below which the theorem holds, 2 / (1 + sqrt(1 + 4 Theta^2 / (1 - kappa^2))) / L_F."""
        return largest_fraction(self._lag, self._kappa) / self.smoothness

    @property
    def floor(self) -> float:
        """What the bound tends to for many rounds and small steps."""
        return (self._error / (1 - self._kappa)) ** 2

    def bound(self, step_size: float) -> float:
        """Return what the mean of E||grad F(w_t)||^2 over t < T is at most for gamma in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        delta = self._delta
        begun = (1 + self.robustness) * math.sqrt((1 - delta) / (delta * self.rounds)) * self.start
        budget = 2 * self.gap / (step_size * self.rounds)
        return bound_of_descent(self._lag, step_size * self.smoothness, self._kappa, self._error + begun, budget)

    @property
    def _left(self) -> float:
        """Return V."""
        return (1 - self.beta) / (1 + self.beta)

    @property
    def _delta(self) -> float:
        return self.participation * (1 - self.beta**2)

    @property
    def _lag(self) -> float:
        """Theta."""
        return (1 + self.robustness) * lag_factor(self._delta) * self.mean_smoothness / self.smoothness

    @property
    def _kappa(self) -> float:
        return (1 + self.robustness) * math.sqrt(self.omega * self._left)

    @property
    def _error(self) -> float:
        """Return n_x c without the start."""
        noisy = (self.robustness + 1 / math.sqrt(self.honest)) * self.noise * math.sqrt((1 + self.omega) * self._left)
        return (self.robustness + self._kappa) * self.dissimilarity + noisy

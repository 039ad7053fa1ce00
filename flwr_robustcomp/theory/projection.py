"""Convergence of norm thresholding with compressors that are orthogonal projections, such as top-k: a condition and a rate."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require


def progress(delta: float, alpha: float, beta: float, *, drawn: bool = False) -> float:
    """Return eta in <grad F, g> >= eta ||grad F||^2 - error, for the norm-trimmed mean g of gradients compressed by projection.

    Parameters
    ----------
    delta : float
        Contraction parameter of the compressor, in (0, 1].
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    drawn : bool
        Whether delta holds in expectation over the draws, not for every draw; then so does the inequality.

    Returns
    -------
    float
        At most 1. The algorithm makes progress where it is positive: delta > alpha / (1 - beta - alpha), or, drawn, delta >
        (alpha + beta) / (1 - alpha). Nothing is promised where it is not.

    Notes
    -----
    A compressor projects (`Compressor.projects`) where <x, Q(x)> = ||Q(x)||^2. `contraction` bounds the *length* of the step's
    error, and so allows for a Q(x) that overshoots. A projection never does: its error is orthogonal to its output.

    *Theorem.* Let G = ||grad F||, s = sqrt(1 - delta), epsilon_1 and epsilon_2 as in (2) and (3), and g the aggregate of either
    algorithm, whatever at most alpha m nodes send. Then ||g|| <= G + epsilon_1 and

        <grad F, g> >= eta G^2 - E G - c s (1 + s) epsilon_1^2,
        E = (c s (1 + 2 s) + (alpha + beta) / (1 - beta)) epsilon_1 + (1 - alpha) / (1 - beta) epsilon_2,

    with eta = delta - (1 + delta) alpha / (1 - beta) and c = 1 for every draw; drawn, eta = 1 - c (1 - delta) - 2 alpha / (1 -
    beta) and c = (1 - alpha) / (1 - beta), in expectation.

    *Proof.* U is kept, T trimmed, M honest, B Byzantine, x_i = grad F + u_i for i in M, and e_i = Q(x_i) - x_i. For i in M,
    <x_i, e_i> = ||Q(x_i)||^2 - ||x_i||^2 = -||e_i||^2, and so

        <grad F, Q(x_i)> = G^2 + <grad F, u_i> - ||e_i||^2 - <u_i, e_i>.                                              (i)

    A projection is no longer than what it projects: ||Q(x_i)|| <= ||x_i|| <= G + epsilon_1. Where a Byzantine node is kept,
    beta >= alpha leaves an honest one trimmed, which is sorted by ||x_j|| or ||Q(x_j)||. So no kept vector is longer than G +
    epsilon_1, and a Byzantine one takes at most G (G + epsilon_1) away. Let b <= alpha m of them be kept. The <grad F, u_i> of
    M & U add up to at least -G ((1 - alpha) m epsilon_2 + beta m epsilon_1).

    For every draw ||e_i|| <= s (G + epsilon_1), and the (1 - beta) m - b nodes of M & U give at least delta G^2 each: (delta -
    (1 + delta) b / ((1 - beta) m)) G^2 in the mean, which falls in b. In expectation, the ||e_i||^2 of M & U are at most those
    of M, whose expectations add up to at most (1 - alpha) m s^2 (G + epsilon_1)^2. No order of the replies enters that.

    *The bound is tight* for either algorithm. Let all honest gradients be arbitrarily close to g. Let Q keep the
    beta m longest whole, and project the others onto directions with ||Q(x)||^2 = delta ||x||^2 whose parts across g cancel.
    With alpha m nodes that send -g the step is eta g. Drawn, let Q send all of x with probability delta, else zero: the server
    then trims the non-zero vectors.
    """
    _check(delta, alpha, beta)
    if drawn:
        return 1 - (1 - alpha) / (1 - beta) * (1 - delta) - 2 * alpha / (1 - beta)
    return delta - (1 + delta) * alpha / (1 - beta)


@dataclass(frozen=True, kw_only=True)
class ProjectedDescent:
    """Convergence bound for norm thresholding (the paper's Algorithms 1 and 2) if the compressor is an orthogonal projection.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - inf F, positive.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    delta, alpha, beta, drawn
        The contraction factor, the Byzantine and trimmed shares, and whether delta holds only in expectation. They must give a
        positive descent coefficient eta (`progress`).
    rounds : int
        Number of rounds T; gradients are taken at w_0 to w_{T-1}.
    epsilon1, epsilon2 : float
        Non-negative bounds on ||grad F_i(w) - grad F(w)|| at every w: for each honest node i, and for their mean gradient.

    Notes
    -----
    *Theorem.* For a step size gamma < 2 eta / L_F, and iterates that stay inside the parameter space,

        mean_{t<T} ||grad F(w_t)||^2 <= ((b + sqrt(b^2 + 4 a e)) / (2 a))^2,

    a = eta - x / 2, b = E + x epsilon_1, e = c s (1 + s) epsilon_1^2 + x epsilon_1^2 / 2 + gap / (gamma T), x = gamma L_F, and
    E and c as in `progress`. If ``drawn``, the left side is an expectation.

    *Proof.* F(w_{t+1}) <= F(w_t) - gamma <grad F, g> + gamma^2 L_F / 2 ||g||^2 by smoothness. Put in the two bounds of
    `progress`, add up, and let D^2 be the left side: the mean of ||grad F(w_t)|| is at most D, so a D^2 - b D - e <= 0.

    Examples
    --------
    >>> from flwr_robustcomp.theory.projection import ProjectedDescent
    >>> run = ProjectedDescent(gap=1.0, smoothness=1.0, delta=0.5, alpha=0.1, beta=0.1, rounds=1000)
    >>> round(run.largest_step, 3), round(run.bound(0.3), 4)
    (0.667, 0.0182)
    """

    gap: float
    smoothness: float
    delta: float
    alpha: float
    beta: float
    rounds: int
    epsilon1: float = 0.0
    epsilon2: float = 0.0
    drawn: bool = False

    def __post_init__(self) -> None:
        for name in ("gap", "smoothness"):
            require(getattr(self, name) > 0, name, getattr(self, name), "positive")
        for name in ("epsilon1", "epsilon2"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")
        require(self._eta > 0, "delta", self.delta, "large enough for a positive `progress`, or nothing converges")

    @property
    def largest_step(self) -> float:
        """The step size below which the convergence bound holds: 2 / smoothness times the descent coefficient (`progress`)."""
        return 2 * self._eta / self.smoothness

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the mean of ||grad F(w_t)||^2 over T rounds, for a step size in (0, `largest_step`)."""
        require(0 < step_size < self.largest_step, "step_size", step_size, f"in (0, {self.largest_step:g})")
        x, s, kept = step_size * self.smoothness, math.sqrt(1 - self.delta), 1 - self.beta
        c = (1 - self.alpha) / kept if self.drawn else 1.0
        linear = (c * s * (1 + 2 * s) + (self.alpha + self.beta) / kept + x) * self.epsilon1
        linear += (1 - self.alpha) / kept * self.epsilon2
        rest = (c * s * (1 + s) + x / 2) * self.epsilon1**2 + self.gap / (step_size * self.rounds)
        return largest_gradient(self._eta - x / 2, linear, rest)

    @property
    def _eta(self) -> float:
        return progress(self.delta, self.alpha, self.beta, drawn=self.drawn)


def largest_gradient(a: float, b: float, e: float) -> float:
    """Return the square of the largest gradient norm D with a D^2 - b D - e <= 0; infinite if a is not positive."""
    return ((b + math.sqrt(b**2 + 4 * a * e)) / (2 * a)) ** 2 if a > 0 else math.inf


def _check(delta: float, alpha: float, beta: float) -> None:
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    require(0 <= beta < 0.5, "beta", beta, "in [0, 0.5)")
    require(0 <= alpha <= beta, "alpha", alpha, f"in [0, beta = {beta:g}]")

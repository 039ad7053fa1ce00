"""Convergence rate and error floor of COMRADE: compressed Newton directions with norm thresholding."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require

__all__ = ["TrimmedNewton"]


@dataclass(frozen=True, kw_only=True)
class TrimmedNewton:
    """Convergence bound for COMRADE: compressed local Newton directions with norm thresholding.

    Node i sends Q((H_i + mu I)^-1 grad F_i). The server drops the fraction beta with the largest norms, and steps by gamma
    times the mean of the rest.

    Parameters
    ----------
    delta : float
        Contraction parameter of the compressor Q, in (0, 1]; it must hold for every random draw.
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    curvature : float
        Strong convexity lambda > 0: every Hessian H_i(w) of an honest F_i is at least lambda I.
    projects : bool
        Whether Q is an orthogonal projection, <x, Q(x)> = ||Q(x)||^2 (`Compressor.projects`).
    step_size : float
        gamma, in (0, 1].
    damping : float
        The mu >= 0 that nodes add to their Hessian's eigenvalues.
    dissimilarity : float
        Heterogeneity zeta >= 0: ||grad F_i(w*)|| <= zeta for every honest i, at the minimum w* of the honest mean loss F.
    hessian_dissimilarity : float
        eta, at least 0: ||H_i(w) - H(w)|| <= eta for every honest i, H being the Hessian of F. By default unbounded.
    roughness : float
        Lipschitz constant M >= 0 of the Hessians: ||H_i(v) - H_i(w)|| <= M ||v - w|| for every honest i; 0 for least squares.

    Notes
    -----
    The algorithm is COMRADE (Ghosh, Maity and Mazumdar, NeurIPS 2020): `strategies.NormThreshold` on nodes that train by
    Newton steps. Their theorem has a linear and a quadratic part, too, and is not restated: the one below, its constants and
    its proof are ours.

    *Theorem.* Let r_t = ||w_t - w*||, s = sqrt(1 - delta), a = alpha / (1 - beta) and y = gamma (1 - a). Let psi = sqrt(1 - y
    (2 - y) delta) and rho = 1 if Q projects, else psi = 1 - y (1 - s) and rho = 1 + s. Whatever alpha m nodes send,

        r_{t+1} <= (psi + a gamma rho) r_t + gamma (((1 - a) s + a rho + beta / (1 - beta)) e_1 + (1 - alpha) / (1 - beta) e_2),

        e_1 = (zeta + mu r_t + M r_t^2 / 2) / (lambda + mu),
        e_2 = (min(1, eta / (lambda + mu)) zeta + mu r_t + M r_t^2 / 2) / (lambda + mu).

    *Interpretation.* Near the minimum the distance falls by `factor` in each round, whatever the condition number. For gamma =
    1 and mu = 0 that is `contraction`, or less if Q projects. A projection makes progress for some gamma if and only if delta >
    alpha / (1 - beta - alpha), as in `progress`; `best_step` can be far below 1. The error floor is of the order zeta / lambda:
    where F is flat, non-IID nodes cost more than they cost a gradient method. The floor is 0 where nothing is compressed or
    trimmed and all honest nodes have the same Hessian.

    *Proof.* Let z = w_t - w*, the gradient of ||w - w*||^2 / 2. The Newton direction of an honest node is nearly that: p_i = z
    + u_i with (H_i + mu I) u_i = grad F_i(w*) + (grad F_i(w_t) - grad F_i(w*) - H_i z) - mu z, hence ||u_i|| <= e_1. The grad
    F_i(w*) have the mean 0, and ||(H_i + mu I)^-1 - (H + mu I)^-1|| <= eta / (lambda + mu)^2, hence ||mean u_i|| <= e_2.

    The guarantee of Q is invariant under rotation and scaling. Let A be such a map with A z = p_i, rotating only in the plane
    of z and p_i. Then q_i = A^-1 Q(p_i) is a valid compression of z, and Q(p_i) = q_i + (A - I) z + (A - I) (q_i - z), the
    second term being u_i. The third has length s ||u_i|| at most, as ||(A - I) v|| <= ||u_i|| ||v|| / ||z|| for every v.

    Of the (1 - beta) m kept vectors let a share a' <= a be Byzantine, with y' = gamma (1 - a'). They are no longer than a
    trimmed honest one, rho (r_t + e_1). The u_i of kept honest nodes sum to those of all, less those of at most beta m trimmed
    ones. There remains z - y' q, q being the mean of the q_i. In general ||q - z|| <= s r_t. For projections <z, q> is the mean
    of the ||q_i||^2, which is at least ||q||^2 and delta r_t^2, and so ||z - y' q||^2 <= r_t^2 - y' (2 - y') <z, q>. All of
    that grows with a'.

    *Not proved:* anything with a delta that holds in expectation only, or with the step `strategies.DampedNewton`.

    *Departure from the publication.* The optional damping depends on the aggregate's norm, since reported losses can be forged.

    Examples
    --------
    >>> from flwr_robustcomp.theory import TrimmedNewton
    >>> top_k = {"delta": 0.5, "alpha": 0.1, "beta": 0.1, "curvature": 0.1, "projects": True}  # half of the entries
    >>> run = TrimmedNewton(**top_k, dissimilarity=0.001)
    >>> round(run.factor, 3), round(run.floor, 3), round(run.bound(100.0, rounds=60), 3)
    (0.823, 0.104, 0.105)
    """

    delta: float
    alpha: float
    beta: float
    curvature: float
    projects: bool = False
    step_size: float = 1.0
    damping: float = 0.0
    dissimilarity: float = 0.0
    hessian_dissimilarity: float = math.inf
    roughness: float = 0.0

    def __post_init__(self) -> None:
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        require(0 <= self.beta < 0.5, "beta", self.beta, "in [0, 0.5)")
        require(0 <= self.alpha <= self.beta, "alpha", self.alpha, f"in [0, beta = {self.beta:g}]")
        require(self.curvature > 0, "curvature", self.curvature, "positive")
        require(0 < self.step_size <= 1, "step_size", self.step_size, "in (0, 1]")
        for name in ("damping", "dissimilarity", "hessian_dissimilarity", "roughness"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")

    @property
    def factor(self) -> float:
        """The factor by which each round shrinks the distance to the minimum; convergence is guaranteed only below 1.

        It holds near the minimum, for IID nodes.
        """
        return self._terms[1]

    @property
    def floor(self) -> float:
        """The error floor: a bound on the distance to the minimum after many rounds; infinite if there is no guarantee.

        The initial distance must be below `reach`, the radius of convergence.
        """
        constant, linear, quadratic = self._terms
        root = (1 - linear) ** 2 - 4 * constant * quadratic
        return 2 * constant / (1 - linear + math.sqrt(root)) if linear < 1 and root >= 0 else math.inf

    @property
    def reach(self) -> float:
        """The radius of guaranteed convergence around the minimum; infinite for least squares, 0 if there is no guarantee."""
        constant, linear, quadratic = self._terms
        root = (1 - linear) ** 2 - 4 * constant * quadratic
        if linear >= 1 or root < 0:
            return 0.0
        return (1 - linear + math.sqrt(root)) / (2 * quadratic) if quadratic else math.inf

    @property
    def best_step(self) -> float:
        """The step size with the best local convergence rate if the Hessians are undamped; 1 if none guarantees progress."""
        share = self.alpha / (1 - self.beta)
        ratio = share / (1 - share)
        if not self.projects or ratio >= self.delta:
            return 1.0
        # The derivative of sqrt(1 - y (2 - y) delta) + ratio y, solved for 1 - y.
        short = ratio * math.sqrt((1 - self.delta) / (self.delta * (self.delta - ratio**2)))
        return min(1.0, (1 - short) / (1 - share))

    def bound(self, distance: float, rounds: int) -> float:
        """Return a bound, possibly infinite, on the distance to the minimum after ``rounds``, from the initial ``distance``."""
        require(distance >= 0, "distance", distance, "at least 0")
        require(rounds >= 0, "rounds", rounds, "at least 0")
        constant, linear, quadratic = self._terms
        for _ in range(rounds):
            distance = constant + (linear + quadratic * distance) * distance
        return distance

    @property
    def _terms(self) -> tuple[float, float, float]:
        """The coefficients (a, b, c) such that a round from distance r to the minimum ends within distance a + b r + c r^2."""
        s, kept, stiff = math.sqrt(1 - self.delta), 1 - self.beta, self.curvature + self.damping
        share = self.alpha / kept
        y = self.step_size * (1 - share)
        if self.projects:
            left, longest = math.sqrt(1 - y * (2 - y) * self.delta), 1.0
        else:
            left, longest = 1 - y * (1 - s), 1 + s
        single = self.step_size * ((1 - share) * s + share * longest + self.beta / kept)
        mean = self.step_size * (1 - self.alpha) / kept
        constant = (single + mean * min(1.0, self.hessian_dissimilarity / stiff)) * self.dissimilarity / stiff
        linear = left + self.step_size * share * longest + (single + mean) * self.damping / stiff
        return constant, linear, (single + mean) * self.roughness / (2 * stiff)

"""Convergence of second-order methods: FedNL, COMRADE and cubic-regularised Newton steps."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require


@dataclass(frozen=True, kw_only=True)
class LearntHessians:
    """Local convergence bound for `strategies.FedNL` near the minimum w*: honest nodes, exact gradients, plain means, step 1.

    Parameters
    ----------
    curvature : float
        The strategy's eigenvalue floor lambda > 0. The Hessian of F must be at least lambda I.
    roughness : float
        Lipschitz constant M of the Hessians: ||D^2 F_i(v) - D^2 F_i(w)||_F <= M ||v - w|| for every node i.
    delta : float
        Contraction parameter of the Hessian compressor, in (0, 1]; it must hold for every random draw.
    distance : float
        Initial distance to the minimum, r_0 = ||w_0 - w*||.
    unknown : float
        Initial error D_0 of the Hessian estimates H_i: the largest ||D^2 F_i(w_0) - H_i||_F; H_i = 0 at the start.
    shift : float
        The strategy's coefficient c of the eigenvalue shift.

    Notes
    -----
    Safaryan, Islamov, Qian and Richtarik (ICML 2022) prove local linear and superlinear rates for the published FedNL, for
    every delta and whatever the condition number. Our bound gives the same for `strategies.FedNL`, which adds l to the
    Hessian's eigenvalues: l is c times the median norm of the estimates' changes.

    *Theorem.* Let s = sqrt(1 - delta), eta = s + c (1 + s), r_t = ||w_t - w*||, and D_t the estimates' error before round t +
    1. Then

        r_{t+1} <= (eta D_t + M r_t / 2) r_t / lambda,    D_{t+1} <= s D_t + M (r_t + r_{t+1}).

    Let D = max(D_0, 3 M r_0 / (2 (1 - s))). Where eta D + M r_0 / 2 <= lambda / 2, the distance at least halves in each round
    (`halves`), hence D_t -> 0 and r_{t+1} / r_t -> 0.

    *Proof.* After the round's replies H_i errs by at most s D_t, and has changed by at most (1 + s) D_t, so l <= c (1 + s) D_t.
    Symmetric parts, means and the projection onto matrices of at least lambda I do not increase the distance to D^2 F(w_t) + l
    I, which is such a matrix. So B, the matrix of the step, has ||B - D^2 F(w_t)|| <= s D_t + l <= eta D_t. Now

        B (w_{t+1} - w*) = (B - D^2 F(w_t)) (w_t - w*) + D^2 F(w_t) (w_t - w*) - grad F(w_t),

    of which the last two terms are at most M r_t^2 / 2 together, and ||B^-1|| <= 1 / lambda. Between two rounds the Hessians
    move by at most M ||w_{t+1} - w_t||. The second part is an induction over r_t <= r_0 and D_t <= D.

    *Not proved:* anything with Byzantine nodes, or far from the minimum.

    *Departure from the publication.* The step uses this round's Hessian estimates. An eigenvalue shift replaces the initial
    Hessians. Robust filters are applied to the estimates, not to their changes.

    Examples
    --------
    >>> from flwr_robustcomp.theory import LearntHessians
    >>> run = LearntHessians(curvature=1.0, roughness=0.1, delta=0.5, distance=0.5, unknown=0.2, shift=0.5)
    >>> run.halves, [f"{run.bound(rounds):.0e}" for rounds in (1, 5, 10, 20)]
    (True, ['2e-01', '4e-04', '1e-10', '9e-35'])
    """

    curvature: float
    roughness: float
    delta: float
    distance: float
    unknown: float
    shift: float = 0.5

    def __post_init__(self) -> None:
        require(self.curvature > 0, "curvature", self.curvature, "positive")
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        for name in ("roughness", "distance", "unknown", "shift"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")

    @property
    def halves(self) -> bool:
        """Whether the initial model is so near the minimum that every round provably at least halves the distance to it."""
        s = math.sqrt(1 - self.delta)
        most = max(self.unknown, 1.5 * self.roughness * self.distance * (1 + s) / self.delta)
        return self._factor(most, self.distance) <= 0.5

    def bound(self, rounds: int) -> float:
        """Return the upper bound on ||w_T - w*|| after T rounds; it can be infinite if w_0 is too far from the minimum."""
        require(rounds >= 0, "rounds", rounds, "at least 0")
        s, unknown, distance = math.sqrt(1 - self.delta), self.unknown, self.distance
        for _ in range(rounds):
            following = self._factor(unknown, distance) * distance
            unknown = s * unknown + self.roughness * (distance + following)
            distance = following
        return distance

    def _factor(self, unknown: float, distance: float) -> float:
        """Return a bound on the ratio ||w_{t+1} - w*|| / ||w_t - w*|| for one Newton step towards the minimum w*.

        ``distance`` is ||w_t - w*||, and ``unknown`` is the error of the server's Hessian estimates.
        """
        s = math.sqrt(1 - self.delta)
        return ((s + self.shift * (1 + s)) * unknown + self.roughness * distance / 2) / self.curvature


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


@dataclass(frozen=True, kw_only=True)
class TrimmedCubic:
    """Convergence bounds for compressed cubic-regularised Newton steps with norm thresholding.

    Node i sends its compressed cubic step Q(p_i) (`clients.cubic_weights`). The server drops the share beta with the
    largest norms, and steps by the mean of the rest.

    Parameters
    ----------
    delta : float
        Contraction parameter of the compressor Q, in (0, 1]; it must hold for every random draw.
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    smoothness : float
        An upper bound L > 0 on the eigenvalues of the Hessians H(w_t) of the global loss F.
    roughness : float
        Lipschitz constant M > 0 of the Hessian: ||H(v) - H(w)|| <= M ||v - w||.
    regularization : float
        The weight N > 0 of the cubic term in the nodes' steps. `clients.cubic_weights` calls it ``smoothness``.
    projects : bool
        Whether Q never lengthens a vector, as for an orthogonal projection (`Compressor.projects`).
    spread : float
        Heterogeneity bound theta >= 0: in every round, honest steps have ||p_i - p_t|| <= theta ||p_t|| for F's own step p_t.

    Notes
    -----
    The algorithm is that of Ghosh, Maity, Mazumdar and Ramchandran (2021): `strategies.NormThreshold` with the step size 1, on
    nodes that train by cubic steps. Their theorem is not restated: the one below, its constants and its proof are ours.

    *Theorem.* Let s = sqrt(1 - delta), a = alpha / (1 - beta), rho = 1 if Q projects, else 1 + s, and

        kappa = (1 - a) (theta + s (1 + theta)) + a (1 + rho (1 + theta)),
        C = min over both signs of 3 N (1 +- 2 kappa) - 2 M |1 +- kappa|^3.

    Whatever alpha m nodes send, a round with r = ||p_t|| lowers F by at least

        C r^3 / 12 - L kappa^2 r^2 / 2,

    and then ||grad F(w_{t+1})|| <= (N + M (1 + kappa)^2) r^2 / 2 + kappa max(L, N r / 2) r, while no eigenvalue of H(w_{t+1})
    is below -(N / 2 + M (1 + kappa)) r.

    *Interpretation.* F falls while steps are longer than `floor`. So for any length above it, a step at most that long occurs
    within `rounds`, and the model is then near a second-order point. Without compression and Byzantine nodes the floor is 0,
    and T rounds reach a gradient of the order T^(-2/3) and a curvature of -T^(-1/3), as in Nesterov and Polyak (2006).

    *Cost.* C is positive for some N if and only if kappa < 1/2. Near a saddle point, the compression error along a
    steep direction can undo the fall along a shallow one. So for a small kappa, curvature down to about -kappa^2 L may remain,
    whatever N is.

    *Limits.* Non-IID nodes can leave a saddle point in opposite directions, so that their steps cancel. That can
    happen however little their gradients differ. So the theorem needs theta, which `step_spread` bounds away from saddle
    points.

    *Not proved:* anything with a delta that holds in expectation only, with error feedback, or with another step size.

    *Proof.* Let A = H + (N r / 2) I at w_t. As p is a minimiser, A p = grad F and A has no negative eigenvalue. An honest
    Q(p_i) is within (theta + s (1 + theta)) r of p. A Byzantine vector that is kept is no longer than a trimmed honest one,
    hence than rho (1 + theta) r. So the mean is q = p + e with ||e|| <= kappa r. By the bound M on the change of H,

        F(w - q) - F(w) <= -<A p, q> + <q, H q> / 2 + M ||q||^3 / 6
                         = <e, H e> / 2 - <p, A p> / 2 - N r (r^2 + 2 <p, e>) / 4 + M ||q||^3 / 6.

    <e, H e> is at most L kappa^2 r^2, and <p, A p> is not negative. With <p, e> = c r^2 and ||q||^2 <= (1 + 2 c + kappa^2) r^2,
    the rest is at most -r^3 / 12 times 3 N (1 + 2 c) - 2 M (1 + 2 c + kappa^2)^(3/2). That is concave in c, and so least at c =
    kappa or c = -kappa.

    For the gradient, A p - H q = (N r / 2) p - H e, and ||H|| <= max(L, N r / 2). The Hessian changes by M ||q|| at most.

    *Departure from the publication.* Steps are exact in a Krylov subspace, and all nodes break ties the same way.

    Examples
    --------
    >>> from flwr_robustcomp.theory import TrimmedCubic
    >>> run = TrimmedCubic(delta=0.99, alpha=0.02, beta=0.02, smoothness=1.0, roughness=1.0, regularization=2.0)
    >>> round(run.kappa, 3), round(run.floor, 3), run.rounds(0.2, gap=1.0)
    (0.141, 0.039, 614)
    """

    delta: float
    alpha: float
    beta: float
    smoothness: float
    roughness: float
    regularization: float
    projects: bool = False
    spread: float = 0.0

    def __post_init__(self) -> None:
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        require(0 <= self.beta < 0.5, "beta", self.beta, "in [0, 0.5)")
        require(0 <= self.alpha <= self.beta, "alpha", self.alpha, f"in [0, beta = {self.beta:g}]")
        for name in ("smoothness", "roughness", "regularization"):
            require(0 < getattr(self, name) < math.inf, name, getattr(self, name), "positive and finite")
        require(self.spread >= 0, "spread", self.spread, "at least 0")

    @property
    def kappa(self) -> float:
        """The bound on the aggregate's error, relative to the exact cubic-regularised Newton step of the global loss."""
        s, share = math.sqrt(1 - self.delta), self.alpha / (1 - self.beta)
        longest = (1 if self.projects else 1 + s) * (1 + self.spread)
        return (1 - share) * (self.spread + s * (1 + self.spread)) + share * (1 + longest)

    @property
    def floor(self) -> float:
        """The norm that the exact cubic Newton step must exceed for a round to provably lower the loss; possibly infinite."""
        return 6 * self.smoothness * self.kappa**2 / self._cubic if self._cubic > 0 else math.inf

    def fall(self, length: float) -> float:
        """Return a lower bound, possibly negative, on a round's loss decrease if its exact cubic Newton step has this norm."""
        require(length >= 0, "length", length, "at least 0")
        return (self._cubic * length / 12 - self.smoothness * self.kappa**2 / 2) * length**2

    def rounds(self, length: float, gap: float) -> float:
        """Return the most rounds until the exact cubic Newton step is at most ``length`` long.

        ``gap`` is the initial loss minus its infimum. The result is infinite if steps of this length need not lower the loss.
        """
        require(gap >= 0, "gap", gap, "at least 0")
        fall = self.fall(length)
        most = gap / fall if fall > 0 else math.inf
        return math.floor(most) + 1 if most < math.inf else math.inf

    def gradient(self, length: float) -> float:
        """Return the upper bound on the gradient norm after a round whose exact cubic step is at most ``length`` long."""
        pull = self.regularization * length / 2
        turned = self.roughness * ((1 + self.kappa) * length) ** 2 / 2
        return pull * length + turned + self.kappa * max(self.smoothness, pull) * length

    def curvature(self, length: float) -> float:
        """Return a lower bound on the Hessian's eigenvalues after a round whose exact cubic step is at most ``length`` long."""
        return -(self.regularization / 2 + self.roughness * (1 + self.kappa)) * length

    @property
    def _cubic(self) -> float:
        """The coefficient C in the guaranteed loss decrease per round, C r^3 / 12 - O(r^2) for a step of length r."""
        return min(
            3 * self.regularization * (1 + 2 * off) - 2 * self.roughness * abs(1 + off) ** 3
            for off in (self.kappa, -self.kappa)
        )


def step_spread(dissimilarity: float, hessian_dissimilarity: float = 0.0, *, length: float, curvature: float) -> float:
    """Return a bound on the relative distance of an honest node's cubic Newton step from the global one, for `TrimmedCubic`.

    Parameters
    ----------
    dissimilarity : float
        Gradient heterogeneity zeta >= 0: ||grad F_i(w_t) - grad F(w_t)|| <= zeta.
    hessian_dissimilarity : float
        Hessian heterogeneity eta >= 0: ||H_i(w_t) - H(w_t)|| <= eta for a node's Hessian H_i and the global one H.
    length : float
        r = ||p_t||, the length of the global loss's cubic step p_t, or a positive lower bound on it.
    curvature : float
        A lower bound mu >= 0 on the eigenvalues of A = H(w_t) + (N r / 2) I, where N is the weight of the cubic term.

    Returns
    -------
    float
        theta with ||p_i - p_t|| <= theta ||p_t|| for the node's step p_i; infinite where mu <= eta.

    Notes
    -----
    theta = 2 (zeta / r + eta) / (mu - eta). At a saddle point without gradient mu is 0: there nodes can go opposite ways. With
    1 in the place of 2 the bound is false.

    *Proof.* Let m and m_i be the cubic models of F and F_i, and e = p_i - p. As p is a global minimiser,

        m(p_i) - m(p) = <e, A e> / 2 + N (||p_i|| - r)^2 (2 ||p_i|| + r) / 12 >= mu ||e||^2 / 2.

    As m_i(p_i) <= m_i(p), it is at most <grad F_i - grad F, e> - <e, (H_i - H) (p_i + p)> / 2, and that is at most ||e|| (zeta
    + eta (2 r + ||e||) / 2).

    Examples
    --------
    >>> from flwr_robustcomp.theory.research.second_order import step_spread
    >>> round(step_spread(0.01, 0.01, length=0.5, curvature=1.0), 3)
    0.061
    """
    for name, value in (("dissimilarity", dissimilarity), ("hessian_dissimilarity", hessian_dissimilarity)):
        require(value >= 0, name, value, "at least 0")
    require(length > 0, "length", length, "positive")
    require(curvature >= 0, "curvature", curvature, "at least 0")
    if curvature <= hessian_dissimilarity:
        return math.inf
    return 2 * (dissimilarity / length + hessian_dissimilarity) / (curvature - hessian_dissimilarity)

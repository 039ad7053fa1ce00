"""Convergence to a second-order stationary point, for compressed cubic-regularised Newton steps with norm thresholding."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require

__all__ = ["TrimmedCubic", "step_spread"]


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
    >>> from flwr_robustcomp.theory.research.trimmed_cubic import step_spread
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

"""Local superlinear convergence of FedNL: Newton steps with Hessians that the server learns from compressed differences."""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_robustcomp.errors import require

__all__ = ["LearntHessians"]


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

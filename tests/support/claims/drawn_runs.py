"""Short runs with randomised compressors, over all their draws: an expectation, not an estimate."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.theory import TrimmedErrorFeedback, needed_delta
from flwr_robustcomp.theory.projection import ProjectedDescent
from flwr_robustcomp.theory.trimmed_feedback import delta_for_feedback
from tests.support.claims.adversarial import Crowd, Rows, projected, share_of
from tests.support.claims.landscapes import SMOOTHNESS, Landscape
from tests.support.claims.runs import some_of, tilts_of, with_enough


@dataclass(frozen=True)
class _Draws:
    """A run in which each round has two outcomes, equally likely, for nodes that draw alike or not.

    Attributes
    ----------
    lost : numpy.ndarray, shape (rounds, 2, h)
        The share of ||p||^2 that is lost in an outcome; its mean over both is 1 - delta.
    longer : numpy.ndarray of bool, shape (h,)
        Whose compressor overshoots, where it does not project.
    """

    land: Landscape
    crowd: Crowd
    tilts: Rows
    lost: Rows
    longer: npt.NDArray[np.bool_]
    gamma: float
    projects: bool
    error_feedback: bool
    seed: int

    def expected(self, w: Rows, residuals: Rows, round_: int = 0) -> float:
        """Return the expected sum of ||grad F(w_t)||^2 from a round on."""
        gradient = self.land.gradient(w)
        here = float(gradient @ gradient)
        if round_ + 1 == len(self.lost):
            return here
        later = []
        for outcome, lost in enumerate(self.lost[round_]):
            p = self.gamma * (gradient + self.tilts) + residuals
            if self.projects:
                q = projected(p, 1 - lost, np.random.default_rng([self.seed, round_, outcome]))
            else:
                q = p * (1 + np.sqrt(lost) * np.where(self.longer, 1.0, -1.0))[:, None]
            step = self.crowd.aggregate(np.linalg.norm(q, axis=1), q, -gradient)
            later.append(self.expected(w - step, p - q if self.error_feedback else residuals, round_ + 1))
        return here + sum(later) / 2


def descends_by_drawn_projections(rng: np.random.Generator) -> float:
    """`ProjectedDescent.bound` in expectation: projections whose delta holds over the draws."""
    return _share(rng, projects=True, error_feedback=False)


def descends_with_drawn_feedback(rng: np.random.Generator) -> float:
    """`TrimmedErrorFeedback.bound` in expectation: residuals, a threshold, liars, and a delta that holds over the draws."""
    return _share(rng, projects=bool(rng.random() < 0.5), error_feedback=True)


def _share(rng: np.random.Generator, *, projects: bool, error_feedback: bool) -> float:
    def needed(alpha: float, beta: float) -> float:
        if error_feedback:
            return delta_for_feedback(alpha, beta, projects=projects, drawn=True)
        return needed_delta(alpha, beta, form="drawn-projection")

    (crowd, delta), land, rounds = with_enough(rng, needed), Landscape.draw(rng), int(rng.integers(1, 7))
    tilts, epsilon1, epsilon2 = tilts_of(rng, crowd.honest, 3)
    w, (alpha, beta) = land.start(rng), crowd.shares
    problem = {"gap": land.loss(w) + 1e-300, "smoothness": SMOOTHNESS, "delta": delta, "alpha": alpha, "beta": beta}
    errors = {"epsilon1": epsilon1, "epsilon2": epsilon2}
    theorem: ProjectedDescent | TrimmedErrorFeedback
    if error_feedback:
        theorem = TrimmedErrorFeedback(**problem, **errors, rounds=rounds, projects=projects, drawn=True)
    else:
        theorem = ProjectedDescent(**problem, **errors, rounds=rounds, drawn=True)
    gamma = rng.uniform(0.05, 0.999) * theorem.largest_step
    uneven = rng.uniform(0, min(1.0, delta / max(1 - delta, 1e-9))) * rng.choice([-1.0, 1.0], crowd.honest)
    lost = (1 - delta) * np.stack([1 + uneven, 1 - uneven])  # at most 1, so that a projection can lose it
    run = _Draws(
        land=land,
        crowd=crowd,
        tilts=tilts,
        lost=np.tile(lost, (rounds, 1, 1)),
        longer=some_of(rng, crowd),
        gamma=gamma,
        projects=projects,
        error_feedback=error_feedback,
        seed=int(rng.integers(2**31)),
    )
    return share_of(run.expected(w, np.zeros((crowd.honest, 3))) / rounds, theorem.bound(gamma))

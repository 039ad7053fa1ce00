"""Momenta that the server keeps, against the bounds on RoSDHB and DeMoA: masks, noise and samples in expectation."""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass

import numpy as np

from flwr_robustcomp.theory import DeMoA, RoSDHB
from flwr_robustcomp.theory.research.momentum import sampling_failure
from tests.support.claims.adversarial import Rows, share_of, units
from tests.support.claims.landscapes import SMOOTHNESS

_ROUNDS = (1, 5, 60, 400)


@dataclass(frozen=True)
class _Bowls:
    """F_i(w) = L w^2 / 2 + a_i w, and an aggregate of the momenta that is linear in them: then moments need no draws.

    Attributes
    ----------
    start : float
        w_0.
    tilts : numpy.ndarray, shape (n,)
        a_i, of mean 0.
    push : numpy.ndarray, shape (n,)
        The aggregate is mean m_i + <push, m>, as far from the mean as its robustness allows.
    """

    start: float
    tilts: Rows
    push: Rows
    robustness: float
    noise: float
    omega: float
    beta: float
    rounds: int

    @classmethod
    def draw(cls, rng: np.random.Generator) -> _Bowls:
        nodes, robustness = int(rng.integers(1, 4)), float(rng.choice([0.0, 0.3, 1.5]))
        tilts = rng.standard_normal(nodes) * rng.choice([0.0, 1.0])
        tilts -= tilts.mean()
        push = tilts if tilts.any() and rng.random() < 0.7 else rng.standard_normal(nodes)
        push = units(push - push.mean()) * rng.choice([-1.0, 1.0]) if nodes > 1 else np.zeros(1)
        return cls(
            start=float(rng.uniform(0.3, 1) * rng.choice([-10.0, 0.0, 0.1, 1.0])),
            tilts=tilts,
            push=robustness * push / math.sqrt(nodes),
            robustness=robustness,
            noise=float(rng.choice([0.0, 0.0, 1.0])),
            omega=float(rng.choice([0.0, 10 ** rng.uniform(-2, 1)])),
            beta=float(rng.choice([0.0, 0.5, 0.9])),
            rounds=int(rng.choice(_ROUNDS)),
        )

    @property
    def gap(self) -> float:
        return SMOOTHNESS * self.start**2 / 2 + 1e-300

    @property
    def dissimilarity(self) -> float:
        return math.sqrt(float(np.mean(self.tilts**2)))

    def mean_square(self, gamma: float, momenta: Rows, chances: list[tuple[float, Rows]]) -> float:
        """Return the mean of E||grad F(w_t)||^2 over the rounds.

        Parameters
        ----------
        gamma : float
            The step.
        momenta : numpy.ndarray, shape (n,)
            At the start.
        chances : list
            How likely it is that a round hears these nodes, and no others; each an array of 0 and 1, shape (n,).
        """
        n, h, total = len(self.tilts), 1 - self.beta, 0.0
        state = np.concatenate([[1.0, self.start], momenta])
        moments = np.outer(state, state)
        step = np.eye(n + 2)
        step[1, 2:] = -gamma * (1 / n + self.push)
        masks = [(1 / (1 + self.omega), 1 + self.omega), (self.omega / (1 + self.omega), 0.0)]  # all or nothing
        replies, noise = [], np.zeros(n + 2)
        for (likely, heard), (drawn, mask) in itertools.product(chances, masks):
            change = np.eye(n + 2)
            change[2:, 2:] -= h * np.diag(heard)
            change[2:, 0] = h * heard * mask * self.tilts
            change[2:, 1] = h * heard * mask * SMOOTHNESS
            replies.append(math.sqrt(likely * drawn) * change)
            noise[2:] += likely * drawn * (h * heard * mask * self.noise) ** 2
        changes = np.array(replies)
        for _ in range(self.rounds):
            total += SMOOTHNESS**2 * float(moments[1, 1])
            moments = np.sum(changes @ moments @ changes.transpose(0, 2, 1), axis=0) + np.diag(noise)
            moments = step @ moments @ step.T
        return total / self.rounds


def masks_momenta(rng: np.random.Generator) -> float:
    """`RoSDHB.bound`: F_i(w) = F(w) + a_i w, masks that send all or nothing, and an aggregator that errs at will."""
    run = _Bowls.draw(rng)
    theorem = RoSDHB(
        gap=run.gap,
        smoothness=SMOOTHNESS,
        omega=run.omega,
        rounds=run.rounds,
        robustness=run.robustness,
        beta=run.beta,
        noise=run.noise,
        dissimilarity=run.dissimilarity,
        honest=len(run.tilts),
    )
    gamma = rng.uniform(0.05, 0.999) * theorem.largest_step
    everybody = [(1.0, np.ones(len(run.tilts)))]
    return share_of(run.mean_square(gamma, np.zeros(len(run.tilts)), everybody), theorem.bound(gamma))


def hears_few_nodes(rng: np.random.Generator) -> float:
    """`DeMoA.bound`: the same where a node is heard by chance, alone or with all others, and votes in every round."""
    run = _Bowls.draw(rng)
    while (1 + run.robustness) ** 2 * run.omega * (1 - run.beta) / (1 + run.beta) >= 0.95:
        run = _Bowls.draw(rng)
    nodes, p = len(run.tilts), float(rng.choice([1.0, rng.uniform(0.02, 1), rng.uniform(0.02, 1)]))
    if rng.random() < 0.5:
        chances = [(p, np.ones(nodes)), (1 - p, np.zeros(nodes))]
    else:
        some = [np.array(heard) for heard in itertools.product([0.0, 1.0], repeat=nodes)]
        chances = [(float(np.prod(np.where(heard == 1, p, 1 - p))), heard) for heard in some]
    first = SMOOTHNESS * run.start + run.tilts
    momenta = first * rng.choice([0.0, 1.0])
    theorem = DeMoA(
        gap=run.gap,
        smoothness=SMOOTHNESS,
        mean_smoothness=SMOOTHNESS,
        participation=p,
        rounds=run.rounds,
        robustness=run.robustness,
        beta=run.beta,
        omega=run.omega,
        noise=run.noise,
        dissimilarity=run.dissimilarity,
        honest=nodes,
        start=math.sqrt(float(np.mean((first - momenta) ** 2))),
    )
    gamma = rng.uniform(0.05, 0.999) * theorem.largest_step
    return share_of(run.mean_square(gamma, momenta, chances), theorem.bound(gamma))


def samples_too_many_liars(rng: np.random.Generator) -> float:
    """`sampling_failure`: the share of all samples of nodes that have too many Byzantine ones."""
    nodes = int(rng.integers(1, 9))
    byzantine, sampled = int(rng.integers(nodes + 1)), int(rng.integers(1, nodes + 1))
    tolerated = int(rng.integers(sampled + 1)) if rng.random() < 0.5 else None
    most = (sampled - 1) // 2 if tolerated is None else tolerated
    found = np.mean([sum(node < byzantine for node in some) > most for some in itertools.combinations(range(nodes), sampled)])
    return share_of(float(found), sampling_failure(nodes, byzantine, sampled, tolerated=tolerated))

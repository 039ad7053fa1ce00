"""Whole runs of the paper's algorithms, on losses of known smoothness, against their convergence theorems."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.theory import ErrorFeedback, TrimmedErrorFeedback, convergence_bound, error_floor, needed_delta
from flwr_robustcomp.theory.conditions import contraction
from flwr_robustcomp.theory.projection import ProjectedDescent
from flwr_robustcomp.theory.trimmed_feedback import delta_for_feedback
from tests.support.claims.adversarial import ATTACKS, Crowd, Rows, compressed, projected, share_of
from tests.support.claims.landscapes import SMOOTHNESS, Landscape

_ROUNDS = (1, 5, 60)
_MOST = 0.97
"""Where a crowd asks for a larger delta than this, another is drawn: next to no step would be allowed."""


def with_enough(rng: np.random.Generator, needed: Callable[[float, float], float]) -> tuple[Crowd, float]:
    """Return a crowd and a delta that is enough for it, given what is needed for alpha and beta."""
    while True:
        crowd = Crowd.draw(rng)
        if (least := needed(*crowd.shares)) < _MOST:
            return crowd, least + (1 - least) * rng.uniform(1e-3, 1)


def tilts_of(rng: np.random.Generator, honest: int, dimension: int) -> tuple[Rows, float, float]:
    """Return by how much gradients differ from grad F, shape (h, d), and epsilon_1 and epsilon_2."""
    tilts = rng.choice([0.0, 0.0, 0.3]) * rng.standard_normal((honest, dimension))
    if rng.random() < 0.5:
        tilts -= tilts.mean(axis=0)
    return tilts, float(np.linalg.norm(tilts, axis=1).max()), float(np.linalg.norm(tilts.mean(axis=0)))


def some_of(rng: np.random.Generator, crowd: Crowd) -> npt.NDArray[np.bool_]:
    """Choose the honest nodes whose vectors are the longest, shape (h,): as many as are trimmed."""
    return np.isin(np.arange(crowd.honest), rng.permutation(crowd.honest)[: crowd.trim])


def _away(rng: np.random.Generator, gradient: Rows) -> Rows:
    return rng.standard_normal(len(gradient)) if rng.random() < 0.1 else -gradient


def descends(rng: np.random.Generator) -> float:
    """`convergence_bound`: Theorem 2 with its constants, in the sharp form."""
    crowd, delta = with_enough(rng, lambda alpha, beta: needed_delta(alpha, beta, form="sharp"))
    land, rounds, s = Landscape.draw(rng), int(rng.choice(_ROUNDS)), math.sqrt(1 - delta)
    tilts, epsilon1, epsilon2 = tilts_of(rng, crowd.honest, 3)
    w = land.start(rng)
    alpha, beta = crowd.shares
    kappa = contraction(delta, alpha, beta)
    lambda0 = rng.uniform(0.01, 0.99) * (1 / kappa**2 - 1) if kappa else 1.0
    floor = error_floor(epsilon1, epsilon2, delta=delta, alpha=alpha, beta=beta, lambda0=lambda0, form="sharp")
    big = (1 + lambda0) * kappa**2
    step = rng.uniform(0.01, 0.99) * (1 - big) / (2 * (1 + big))
    bound = convergence_bound(land.loss(w), SMOOTHNESS, rounds, floor, kappa=kappa, lambda0=lambda0, step=step)
    squares = []
    for _ in range(rounds + 1):
        gradient = land.gradient(w)
        squares.append(float(gradient @ gradient))
        q = (gradient + tilts) * (1 + s * np.where(some_of(rng, crowd), 1.0, -1.0)[:, None])
        w = w - step / SMOOTHNESS * crowd.aggregate(np.linalg.norm(q, axis=1), q, _away(rng, gradient))
    return share_of(min(squares), bound)


def descends_by_projections(rng: np.random.Generator) -> float:
    """`ProjectedDescent.bound`: Algorithms 1 and 2 with a compressor that projects."""
    crowd, delta = with_enough(rng, lambda alpha, beta: needed_delta(alpha, beta, form="projection"))
    land, rounds = Landscape.draw(rng), int(rng.choice(_ROUNDS))
    tilts, epsilon1, epsilon2 = tilts_of(rng, crowd.honest, 3)
    w, (alpha, beta) = land.start(rng), crowd.shares
    theorem = ProjectedDescent(
        gap=land.loss(w) + 1e-300,
        smoothness=SMOOTHNESS,
        delta=delta,
        alpha=alpha,
        beta=beta,
        rounds=rounds,
        epsilon1=epsilon1,
        epsilon2=epsilon2,
    )
    gamma, total = rng.uniform(0.05, 0.999) * theorem.largest_step, 0.0
    by_input = rng.random() < 0.5
    for _ in range(rounds):
        gradient = land.gradient(w)
        total += float(gradient @ gradient)
        x = gradient + tilts
        q = projected(x, np.where(some_of(rng, crowd), 1.0, delta), rng)
        w = w - gamma * crowd.aggregate(np.linalg.norm(x if by_input else q, axis=1), q, _away(rng, gradient))
    return share_of(total / rounds, theorem.bound(gamma))


def descends_with_feedback(rng: np.random.Generator) -> float:
    """`ErrorFeedback.bound`: Theorem 3, all honest, F_i(w) = sum_k c_k (1 - cos(w_k - a_ik))."""
    delta, rounds, m = rng.uniform(0.01, 1), int(rng.choice(_ROUNDS)), int(rng.integers(1, 6))
    curvature = np.array([SMOOTHNESS, rng.uniform(0, SMOOTHNESS)])
    centres = rng.uniform(-1, 1, (m, 2)) * rng.choice([0.0, 1.0])
    w, attack = rng.uniform(-3, 3, 2), str(rng.choice(ATTACKS))

    def loss(at: Rows) -> float:
        return float(np.sum(curvature * (1 - np.cos(at - centres).mean(axis=0))))

    # The mean of cosines of one period is a cosine, whose height is that of the mean of exp(i a).
    least = float(np.sum(curvature * (1 - np.abs(np.exp(1j * centres).mean(axis=0)))))
    theorem = ErrorFeedback(
        gap=max(loss(w) - least, 1e-300),
        smoothness=SMOOTHNESS,
        lipschitz=float(np.linalg.norm(curvature)),
        delta=delta,
        rounds=rounds,
        form="exact",
    )
    gamma, residuals, squares = rng.uniform(0.01, 0.99) / SMOOTHNESS, np.zeros((m, 2)), []
    for _ in range(rounds + 1):
        gradients = curvature * np.sin(w - centres)
        squares.append(float(np.sum(gradients.mean(axis=0) ** 2)))
        p = gamma * gradients + residuals
        sent = compressed(p, delta, attack, rng)
        residuals = p - sent
        w = w - sent.mean(axis=0)
    return share_of(min(squares), theorem.bound(gamma))


def descends_with_trimmed_feedback(rng: np.random.Generator) -> float:
    """`TrimmedErrorFeedback.bound`: residuals on the nodes, a threshold at the server, and liars."""
    projects = bool(rng.random() < 0.5)
    crowd, delta = with_enough(rng, lambda alpha, beta: delta_for_feedback(alpha, beta, projects=projects))
    land, rounds = Landscape.draw(rng), int(rng.choice(_ROUNDS))
    tilts, epsilon1, epsilon2 = tilts_of(rng, crowd.honest, 3)
    w, (alpha, beta) = land.start(rng), crowd.shares
    theorem = TrimmedErrorFeedback(
        gap=land.loss(w) + 1e-300,
        smoothness=SMOOTHNESS,
        delta=delta,
        alpha=alpha,
        beta=beta,
        projects=projects,
        rounds=rounds,
        epsilon1=epsilon1,
        epsilon2=epsilon2,
    )
    gamma, residuals, total = rng.uniform(0.05, 0.999) * theorem.largest_step, np.zeros((crowd.honest, 3)), 0.0
    signs = rng.choice([-1.0, 1.0], 2)
    for _ in range(rounds):
        gradient = land.gradient(w)
        total += float(gradient @ gradient)
        p, some = gamma * (gradient + tilts) + residuals, some_of(rng, crowd)
        if projects:
            q = projected(p, np.where(some, 1.0, delta), rng)
        else:
            q = p * (1 + math.sqrt(1 - delta) * np.where(some, *signs)[:, None])
        residuals = p - q
        w = w - crowd.aggregate(np.linalg.norm(q, axis=1), q, _away(rng, gradient))
    return share_of(total / rounds, theorem.bound(gamma))

"""Runs with compressed Newton directions and liars, against the bound on COMRADE."""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.theory import TrimmedNewton
from tests.support.claims.adversarial import Crowd, projected, share_of
from tests.support.claims.runs import some_of

_BEND = math.atanh(1 / math.sqrt(3))
"""Where cosh^-2 is steepest; the slope is 4 / 3^1.5 there."""


def steps_by_newton_directions(rng: np.random.Generator) -> float:
    """`TrimmedNewton.bound`: F_i(w) = lambda ||w||^2 / 2 + <b_i, w> + sum_k a_ik f(<u_k, w>), f bent or square, and liars."""
    crowd, d, terms, rounds = Crowd.draw(rng), int(rng.integers(1, 4)), 3, int(rng.choice([1, 1, 2, 8]))
    u, bent = rng.standard_normal((terms, d)), bool(rng.random() < 0.5)
    shift = rng.choice([0.0, _BEND]) * np.sign(u[:, 0])
    a = np.abs(1 + rng.choice([0.0, 0.1, 1.0]) * rng.standard_normal((crowd.honest, terms))) * 10.0 ** rng.uniform(-3, 0.5)
    b = rng.standard_normal((crowd.honest, d)) * rng.choice([0.0, 0.01, 1.0])
    b -= b.mean(axis=0)  # the minimum of F is at 0
    w = rng.standard_normal(d) * rng.choice([0.0, 0.01, 0.1, 1.0])
    curvature, damping = 10.0 ** rng.uniform(-1, 1), float(rng.choice([0.0, 0.0, 0.1]))
    theorem = TrimmedNewton(
        delta=float(rng.choice([1.0, rng.uniform(0.05, 1)])),
        alpha=crowd.shares[0],
        beta=crowd.shares[1],
        curvature=curvature,
        projects=bool(rng.random() < 0.5),
        step_size=float(rng.choice([1.0, rng.uniform(0.05, 1)])),
        damping=damping,
        dissimilarity=float(np.linalg.norm(b, axis=1).max()),
        hessian_dissimilarity=float(np.max(np.abs(a - a.mean(axis=0)) @ np.sum(u**2, axis=1))),
        roughness=4 / 3**1.5 * float(np.max(a @ np.linalg.norm(u, axis=1) ** 3)) if bent else 0.0,
    )
    s, start = math.sqrt(1 - theorem.delta), float(np.linalg.norm(w))
    for _ in range(rounds):
        slopes, bends = u @ w, np.ones(terms)
        if bent:
            heights = np.tanh(slopes + shift)
            slopes, bends = heights - np.tanh(shift), 1 - heights**2
        hessians = (curvature + damping) * np.eye(d) + np.einsum("ik,k,kx,ky->ixy", a, bends, u, u)
        p = np.linalg.solve(hessians, (curvature * w + b + (a * slopes) @ u)[..., None])[..., 0]
        some = some_of(rng, crowd)
        if theorem.projects:
            q = projected(p, np.where(some, 1.0, theorem.delta), rng)
        else:
            q = p * (1 + s * np.where(some, 1.0, -1.0))[:, None]
        left = w - theorem.step_size * q[~some].mean(axis=0)  # liars push on what honest nodes leave
        w = w - theorem.step_size * crowd.aggregate(np.linalg.norm(q, axis=1), q, -left)
    rounding = 1e-12 * (start + theorem.dissimilarity / curvature)  # of directions that cancel, while the distance can get tiny
    return share_of(float(np.linalg.norm(w)) - rounding, theorem.bound(start, rounds))

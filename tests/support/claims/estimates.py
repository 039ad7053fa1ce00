"""Runs in which the server keeps an estimate of every node, against the bounds on Byz-EF21, Byz-DM21 and FedNL."""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.theory import ByzDM21, LearntHessians
from tests.support.claims.adversarial import ATTACKS, Rows, compressed, share_of, units
from tests.support.claims.landscapes import SMOOTHNESS, Landscape

_RUNS = 64
"""Whose mean stands for the expectation."""


def aggregates_momenta(rng: np.random.Generator) -> float:
    """`ByzDM21.bound`: F_i(w) = F(w) + <a_i, w>, gradients with noise, and an aggregator that errs by as much as it may."""
    land, rounds, nodes = Landscape.draw(rng, 2), int(rng.choice([1, 5, 60])), int(rng.integers(1, 6))
    tilts = rng.standard_normal((nodes, 2)) * rng.choice([0.0, 1.0])
    tilts -= tilts.mean(axis=0)
    start, noise, attack = land.start(rng), float(rng.choice([0.0, 0.0, 0.3, 3.0])), str(rng.choice(ATTACKS))
    robustness, beta, double = float(rng.choice([0.0, 0.3, 1.5])), float(rng.choice([0.0, 0.5, 0.9])), bool(rng.random() < 0.5)
    first = land.gradient(start) + tilts
    theorem = ByzDM21(
        gap=land.loss(start) + 1e-300,
        smoothness=SMOOTHNESS,
        mean_smoothness=SMOOTHNESS,
        delta=rng.uniform(0.02, 1),
        rounds=rounds,
        robustness=robustness,
        beta=beta,
        double=double,
        noise=noise,
        dissimilarity=math.sqrt(float(np.mean(np.sum(tilts**2, axis=1)))),
        honest=nodes,
        start=math.sqrt(float(np.mean(np.sum(first**2, axis=1))) + noise**2),
    )
    gamma, kind, total = rng.uniform(0.05, 0.999) * theorem.largest_step, int(rng.integers(2)), 0.0
    w = np.tile(start, (_RUNS, 1))  # (runs, 2)
    estimates = np.zeros((_RUNS, nodes, 2))
    momenta: list[np.ndarray] = []
    for _ in range(rounds):
        gradient = land.gradient(w)
        total += float(np.mean(np.sum(gradient**2, axis=1)))
        x = gradient[:, None] + tilts + noise * units(rng.standard_normal(estimates.shape))
        momenta = momenta or [x, x]
        momenta[0] = beta * momenta[0] + (1 - beta) * x
        momenta[1] = beta * momenta[1] + (1 - beta) * momenta[0]
        u = momenta[1] if double else momenta[0]
        estimates = estimates + compressed(u - estimates, theorem.delta, attack, rng)
        mean = estimates.mean(axis=1)
        scatter = np.sqrt(np.mean(np.sum((estimates - mean[:, None]) ** 2, axis=2), axis=1, keepdims=True))
        w = w - gamma * (mean + robustness * scatter * units((-gradient, rng.standard_normal(w.shape))[kind]))
    return share_of(total / rounds, theorem.bound(gamma))


def learns_hessians(rng: np.random.Generator) -> float:
    """`LearntHessians.bound`: F_i(w) = lambda ||w||^2 / 2 + sum_k a_ik log cosh <u_k, w>, and compressors that err at will."""
    nodes, d, terms, rounds = int(rng.integers(1, 5)), int(rng.integers(1, 4)), 3, int(rng.integers(1, 6))
    u = rng.standard_normal((terms, d))
    a = rng.random((nodes, terms)) * 10.0 ** rng.uniform(-2, 1)
    curvature, w = 10.0 ** rng.uniform(-1, 1), rng.standard_normal(d) * 10.0 ** rng.uniform(-2, 0)

    def hessians(w: Rows) -> Rows:  # (nodes, d, d)
        found: Rows = curvature * np.eye(d) + np.einsum("ik,k,kx,ky->ixy", a, np.cosh(u @ w) ** -2.0, u, u)
        return found

    learnt, attack = hessians(w) * (1 - rng.choice([1.0, 0.1, 0.01])), str(rng.choice(ATTACKS))
    theorem = LearntHessians(
        curvature=curvature,
        roughness=4 / 3**1.5 * float(np.max(a @ np.linalg.norm(u, axis=1) ** 3)),  # 4 / 3^1.5 is the steepest slope of cosh^-2
        delta=rng.uniform(0.1, 1),
        distance=float(np.linalg.norm(w)),
        unknown=float(np.max(np.linalg.norm(hessians(w) - learnt, axis=(1, 2)))),
        shift=float(rng.choice([0.0, 0.5, 2.0])),
    )
    for _ in range(rounds):
        unknown = (hessians(w) - learnt).reshape(nodes, -1)
        changes = compressed(unknown, theorem.delta, attack, rng)
        learnt += changes.reshape(learnt.shape)
        mean = learnt.mean(axis=0)
        values, axes = np.linalg.eigh((mean + mean.T) / 2)
        values = np.maximum(values + theorem.shift * np.median(np.linalg.norm(changes, axis=1)), curvature)
        gradient = curvature * w + a.mean(axis=0) * np.tanh(u @ w) @ u
        w = w - axes @ (axes.T @ gradient / values)
    return share_of(float(np.linalg.norm(w)), theorem.bound(rounds))

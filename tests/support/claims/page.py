"""Runs in which nodes send unbiased changes of what minibatches say, against the bound on Byz-DASHA-PAGE."""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.theory import ByzDashaPage
from tests.support.claims.adversarial import Rows, share_of, units
from tests.support.claims.landscapes import SMOOTHNESS, Landscape

_RUNS = 256
"""Whose mean stands for the expectation."""


def aggregates_minibatches(rng: np.random.Generator) -> float:
    """`ByzDashaPage.bound`: F_i(w) = F(w) + <a_i, w>, minibatches that turn a step, and an aggregator that errs as it may."""
    land, rounds, nodes = Landscape.draw(rng, 2), int(rng.choice([1, 5, 60])), int(rng.choice([1, 2, 5, 20]))
    tilts = rng.standard_normal((nodes, 2)) * rng.choice([0.0, 1.0])
    tilts -= tilts.mean(axis=0)
    start, way, rare = land.start(rng), str(rng.choice(["along", "across", "random"])), bool(rng.random() < 0.3)
    first = land.gradient(start) + tilts
    theorem = ByzDashaPage(
        gap=land.loss(start) + 1e-300,
        smoothness=SMOOTHNESS,
        mean_smoothness=SMOOTHNESS,
        omega=float(rng.choice([0.0, 0.1, 1.0, 10.0])),
        rounds=rounds,
        robustness=float(rng.choice([0.0, 0.3, 1.5])),
        probability=float(rng.choice([0.1, 0.5, 1.0])),
        batch_smoothness=float(rng.choice([0.0, 1.0, 10.0])),
        dissimilarity=math.sqrt(float(np.mean(np.sum(tilts**2, axis=1)))),
        honest=nodes,
        start=math.sqrt(float(np.mean(np.sum(first**2, axis=1)))),
    )
    gamma, kind, total = rng.uniform(0.05, 0.999) * theorem.largest_step, int(rng.integers(2)), 0.0
    a = 1 / (2 * theorem.omega + 1)
    w = np.tile(start, (_RUNS, 1))  # (runs, 2)
    h = np.tile(first, (_RUNS, 1, 1))  # (runs, nodes, 2)
    sent = a * h
    estimates = np.zeros_like(h)
    for _ in range(rounds):
        gradient = land.gradient(w)
        total += float(np.mean(np.sum(gradient**2, axis=1)))
        estimates = estimates + _unbiased(sent, theorem.omega, way, rare, rng)
        mean = estimates.mean(axis=1)
        scatter = np.sqrt(np.mean(np.sum((estimates - mean[:, None]) ** 2, axis=2), axis=1, keepdims=True))
        step = gamma * (mean + theorem.robustness * scatter * units((-gradient, rng.standard_normal(w.shape))[kind]))
        turned = step[:, None, ::-1] * rng.choice([-1.0, 1.0], (_RUNS, nodes, 1)) * theorem.batch_smoothness
        heads = rng.random((_RUNS, 1, 1)) < theorem.probability
        exact = land.gradient(w - step)[:, None] + tilts
        later = np.where(heads, exact, h + exact - (gradient[:, None] + tilts) + turned)
        sent, h, w = later - h - a * (estimates - h), later, w - step
    return share_of(total / rounds, theorem.bound(gamma))


def _unbiased(z: Rows, omega: float, way: str, rare: bool, rng: np.random.Generator) -> Rows:
    """Return Q(z) with E[Q(z)] = z and E||Q(z) - z||^2 = omega ||z||^2 for each row, wrong by little or, rarely, by much."""
    if rare:
        return z * (1 + omega) * (rng.random((*z.shape[:-1], 1)) < 1 / (1 + omega))
    ways = {"along": z, "across": z[..., ::-1] * np.array([1.0, -1.0]), "random": rng.standard_normal(z.shape)}
    signs, lengths = rng.choice([-1.0, 1.0], (*z.shape[:-1], 1)), np.linalg.norm(z, axis=-1, keepdims=True)
    wrong: Rows = z + math.sqrt(omega) * signs * lengths * units(ways[way])
    return wrong

"""Colluders and lost honest vectors, against the bounds of the spectral filter and of the threshold by norm."""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.theory import filtered_contraction, stopped_bias
from flwr_robustcomp.theory.gain import SortRule, gain
from flwr_robustcomp.theory.spectral_filter import filtered_floor, honest_loss, payload_scatter, rounding_scatter
from tests.support.claims.adversarial import Rows, share_of, units


def _scatter(x: Rows) -> float:
    return float(np.linalg.svd(x - x.mean(axis=0), compute_uv=False)[0] ** 2)


def hides_colluders(rng: np.random.Generator) -> float:
    """`stopped_bias`: colluders anywhere, the filter having stopped at the ratio that they leave."""
    kept, d = int(rng.integers(3, 30)), int(rng.integers(1, 8))
    byzantine = int(rng.integers(1, (kept + 1) // 2))
    honest = rng.standard_normal((kept - byzantine, d)) * rng.uniform(0.1, 2, d)
    colluders = honest.mean(axis=0) + 10 ** rng.uniform(-2, 2) * units(rng.standard_normal(d))
    crowd = np.concatenate([honest, colluders + rng.choice([0.0, 0.3]) * rng.standard_normal((byzantine, d))])
    scatter = _scatter(honest)
    moved = float(np.linalg.norm(crowd.mean(axis=0) - honest.mean(axis=0)))
    return share_of(moved, stopped_bias(_scatter(crowd) / max(scatter, 1e-300), byzantine, kept, scatter))


def loses_honest_vectors(rng: np.random.Generator) -> float:
    """`honest_loss`: the tail of the leading direction is dropped."""
    h, d = int(rng.integers(3, 40)), int(rng.integers(1, 20))
    x = rng.standard_normal((h, d)) ** rng.choice([1, 3])
    lost = int(rng.integers(0, h))
    order = np.argsort(x @ np.linalg.svd(x - x.mean(axis=0))[2][0])
    return share_of(float(np.linalg.norm(x[order[lost:]].mean(axis=0) - x.mean(axis=0))), honest_loss(lost, h, _scatter(x)))


def scatters(rng: np.random.Generator) -> float:
    """`payload_scatter`: compression errors along the leading direction, or anywhere."""
    m, d, delta = int(rng.integers(2, 20)), int(rng.integers(1, 10)), rng.uniform(0.01, 1)
    x = rng.standard_normal((m, d)) * rng.uniform(0.1, 3, d) + rng.choice([0.0, 1.0])
    leading = np.linalg.svd(x - x.mean(axis=0))[2][0]
    ways = np.sign((x - x.mean(axis=0)) @ leading)[:, None] * leading if rng.random() < 0.7 else rng.standard_normal((m, d))
    q = x + math.sqrt(1 - delta) * np.linalg.norm(x, axis=1, keepdims=True) * units(ways)
    return share_of(_scatter(q), payload_scatter(_scatter(x), float(np.sum(x**2)), delta))


def rounds(rng: np.random.Generator) -> float:
    """`rounding_scatter`: unbiased rounding by independent draws, between levels or halfway, but for one case in a million."""
    m, d = (int(10 ** rng.uniform(0, 2.2)) for _ in range(2))
    steps = rng.choice([1.0, 0.1], m, p=[0.5, 0.5]) if rng.random() < 0.5 else np.ones(m)
    places = np.full((d, m), 0.5) if rng.random() < 0.7 else rng.random((d, m))
    errors = (rng.random((d, m)) < places) - places
    return share_of(float(np.linalg.norm(errors * steps, 2) ** 2), rounding_scatter(steps.tolist(), d, failure=1e-6))


def misses_the_gradient(rng: np.random.Generator) -> float:
    """`filtered_contraction` and `filtered_floor`: errors along one direction, colluders where the rule is just met."""
    m, b, r, d = int(rng.integers(20, 40)), int(rng.integers(0, 10)), int(rng.integers(0, 6)), int(rng.integers(1, 12))
    h, kappa, delta, gradient = m - b, 3.0, rng.uniform(0.05, 1), rng.standard_normal(d)
    noise = rng.standard_normal((h, d)) * rng.uniform(0, 2)
    x = gradient + noise - noise.mean(axis=0)
    u = units(gradient)
    q = x - math.sqrt(1 - delta) * np.linalg.norm(x, axis=1, keepdims=True) * u
    alive = q[np.argsort(q @ u)[: h - r]]  # those that point farthest away
    k = b + h - r
    reach = math.sqrt(kappa * _scatter(alive) * k / (b * (k - b))) if b else 0.0
    aggregate = alive.mean(axis=0) - b / k * reach * u
    variance, length = float(np.mean(np.sum((x - gradient) ** 2, axis=1))), float(np.linalg.norm(gradient))
    dissimilarity = rng.choice([0.0, 1.0]) * math.sqrt(variance) / length
    rest = math.sqrt(max(variance - (dissimilarity * length) ** 2, 0.0))
    c = filtered_contraction(b / m, delta, slack=kappa, lost=r / m, dissimilarity=dissimilarity)
    floor = filtered_floor(b / m, delta, slack=kappa, lost=r / m)
    return share_of(float(np.linalg.norm(aggregate - gradient)), c * length + floor * rest)


def gains(rng: np.random.Generator) -> float:
    """`gain`: any multiple of a payload, with any report that is believed, sorted beside an honest one."""
    longest, typical = 10 ** rng.uniform(-1, 2), rng.uniform(0.1, 1.5)
    rule: SortRule = ("reported", "larger", "compressed")[int(rng.integers(3))]
    report = 1.0 if rng.random() < 0.5 else rng.uniform(0, 2)
    length = report * longest * (1.0 if rng.random() < 0.5 else rng.random())
    keys = {"reported": (report, 1.0), "larger": (max(report, length), max(1.0, typical)), "compressed": (length, typical)}
    own, honest = keys[rule]
    return share_of(length * honest / own / typical, gain(longest, typical, rule=rule)) if own else 0.0

"""Compressed cubic steps and liars, against the bounds of `TrimmedCubic`."""

from __future__ import annotations

import math

import numpy as np
import torch

from flwr_robustcomp.clients.research.second_order import cubic_direction
from flwr_robustcomp.theory import TrimmedCubic
from flwr_robustcomp.theory.research.second_order import step_spread
from tests.support.claims.adversarial import ATTACKS, Crowd, Rows, compressed, projected, share_of, units


def _theorem(rng: np.random.Generator, crowd: Crowd, smoothness: float, roughness: float, spread: float) -> TrimmedCubic:
    return TrimmedCubic(
        delta=float(rng.choice([1.0, 0.99, rng.uniform(0.05, 1)])),
        alpha=crowd.shares[0],
        beta=crowd.shares[1],
        smoothness=smoothness,
        roughness=roughness,
        regularization=roughness * float(rng.choice([1.0, 2.0, 10.0])),
        projects=bool(rng.random() < 0.5),
        spread=spread,
    )


def _aggregate(rng: np.random.Generator, crowd: Crowd, theorem: TrimmedCubic, p: Rows, steep: Rows) -> Rows:
    """Return the server's step, where nodes err around p, compressors lose what they may, and liars want F to rise."""
    away = units(np.stack([steep, -steep, p, -p, rng.standard_normal(len(p))]))[int(rng.integers(5))]
    apart = units(away + rng.choice([0.0, 1.0]) * rng.standard_normal((crowd.honest, len(p))))
    own = p + theorem.spread * np.linalg.norm(p) * apart
    if theorem.projects:
        q = projected(own, np.full(crowd.honest, theorem.delta), rng)
    elif rng.random() < 0.5:  # the error of all along one direction
        q = own + math.sqrt(1 - theorem.delta) * np.linalg.norm(own, axis=1, keepdims=True) * away
    else:
        q = compressed(own, theorem.delta, str(rng.choice(ATTACKS)), rng)
    return crowd.aggregate(np.linalg.norm(q, axis=1), q, away)


def falls_by_cubic_steps(rng: np.random.Generator) -> float:
    """`TrimmedCubic.fall`: what a round leaves of N (1 + 2 kappa) r^3 / 4, where the Hessian changes as fast as it may."""
    crowd, d = Crowd.draw(rng), int(rng.integers(1, 4))
    smoothness, roughness = (float(10.0 ** rng.uniform(-2, 2)) for _ in range(2))
    theorem = _theorem(rng, crowd, smoothness, roughness, float(rng.choice([0.0, 0.0, 0.1, rng.uniform(0, 1)])))
    # p of any length is the step of F where grad F = (H + N ||p|| / 2) p, and H has no eigenvalue below -N ||p|| / 2.
    length = float(10.0 ** rng.uniform(-3, 3))
    edge = theorem.regularization * length / 2
    h = np.where(rng.random(d) < 0.5, rng.choice([-edge, smoothness], d), rng.uniform(-edge, smoothness, d))
    h[0] = rng.choice([-edge, h[0]])
    p = length * units(np.where(rng.random() < 0.7, np.eye(d)[0], rng.standard_normal(d)))
    q = _aggregate(rng, crowd, theorem, p, np.eye(d)[int(h.argmax())])
    change = float(-(h + edge) * p @ q + h * q @ q / 2 + roughness * np.linalg.norm(q) ** 3 / 6)
    most = theorem.regularization * (1 + 2 * theorem.kappa) * length**3 / 4
    return share_of((change + most) / most, (most - theorem.fall(length)) / most)


def nears_second_order_points(rng: np.random.Generator) -> float:
    """`TrimmedCubic.rounds`: rounds, gradient and curvature on F(w) = sum_k a_k cos(<u_k, w> + b_k), often from a saddle."""
    crowd, d, terms, rounds = Crowd.draw(rng), int(rng.integers(1, 4)), 3, int(rng.choice([1, 3, 12]))
    u, heights = rng.standard_normal((terms, d)), np.abs(rng.standard_normal(terms))
    shifts, sizes = rng.choice([0.0, 1.0]) * rng.uniform(0, 6, terms), np.linalg.norm(u, axis=1)
    theorem = _theorem(rng, crowd, float(heights @ sizes**2), float(heights @ sizes**3), 0.0)

    def gradient(w: Rows) -> Rows:
        found: Rows = -(heights * np.sin(u @ w + shifts)) @ u
        return found

    def hessian(w: Rows) -> Rows:
        found: Rows = -(u.T * (heights * np.cos(u @ w + shifts))) @ u
        return found

    w = np.zeros(d)
    gap, lengths, shares = float(heights @ np.cos(shifts) + heights.sum()), [], [0.0]
    for _ in range(rounds):
        g, h = torch.from_numpy(gradient(w)), torch.from_numpy(hessian(w))
        p = cubic_direction(g, h, smoothness=theorem.regularization).numpy()
        w = w - _aggregate(rng, crowd, theorem, p, np.linalg.eigh(h.numpy())[1][:, -1])
        lengths.append(float(np.linalg.norm(p)))
        shares.append(share_of(float(np.linalg.norm(gradient(w))), theorem.gradient(lengths[-1])))
        shares.append(share_of(-float(np.linalg.eigvalsh(hessian(w))[0]), -theorem.curvature(lengths[-1])))
    return max(*shares, rounds / theorem.rounds(min(lengths), gap))


def steps_of_unlike_nodes(rng: np.random.Generator) -> float:
    """`step_spread`: how far the cubic step of a node is from that of F, where its gradient and Hessian differ."""
    d, length, regularization = int(rng.integers(1, 4)), float(10.0 ** rng.uniform(-2, 2)), float(10.0 ** rng.uniform(-2, 2))
    edge = regularization * length / 2
    least = edge * float(10.0 ** rng.uniform(-2, 1))
    h = np.diag(least * np.append(1.0, 10.0 ** rng.uniform(0, 2, d - 1))) - edge * np.eye(d)
    p = length * units(np.where(rng.random() < 0.5, np.eye(d)[0], rng.standard_normal(d)))
    zeta, eta = (least * float(rng.choice([0.0, rng.uniform(0, 1)])) for _ in range(2))
    turned = rng.standard_normal((d, d))
    turned = turned + turned.T
    other_h = h + eta * turned / np.linalg.norm(turned, 2)
    g = h @ p + edge * p
    other_g = g + zeta * length * units(rng.standard_normal(d))
    found = cubic_direction(torch.from_numpy(other_g), torch.from_numpy(other_h), smoothness=regularization).numpy()
    promised = step_spread(zeta * length, eta, length=length, curvature=least)
    return share_of(float(np.linalg.norm(found - p)) / length, promised)

"""Runs with a compressed downlink, against the bounds on a replica's lag and on what it costs."""

from __future__ import annotations

import itertools
import math

import numpy as np

from flwr_robustcomp.theory import ByzEF21BC, PrimalErrorFeedback
from flwr_robustcomp.theory.lag import memoryless_floor, replica_lag
from flwr_robustcomp.theory.research.primal_feedback import FeedbackBothWays, sampling_noise
from tests.support.claims.adversarial import ATTACKS, compressed, share_of, units
from tests.support.claims.landscapes import SMOOTHNESS, Landscape

_ROUNDS = (1, 5, 60)


def lags(rng: np.random.Generator) -> float:
    """`replica_lag`: ||w_t - v_t|| in every round, for steps of any direction."""
    delta, step, initial = rng.uniform(0.001, 1), rng.uniform(0, 10), rng.choice([0.0, 5.0])
    attack, w = str(rng.choice(ATTACKS)), rng.standard_normal(3)
    v, largest = w - initial * units(rng.standard_normal(3)), 0.0
    for round_ in range(1, 25):
        ahead = w - v if rng.random() < 0.8 and (w != v).any() else rng.standard_normal(3)
        w = w + step * units(ahead)
        v = v + compressed(w - v, delta, attack, rng)
        largest = max(largest, share_of(float(np.linalg.norm(w - v)), replica_lag(delta, step, initial=initial, rounds=round_)))
    return largest


def forgets(rng: np.random.Generator) -> float:
    """`memoryless_floor`: the mean of ||grad F(w_t)||^2 in the second half of a long run on packed models."""
    delta, scale = rng.uniform(0.2, 1), rng.uniform(0.1, 3)
    kappa, error = rng.choice([0.0, 0.3]), rng.choice([0.0, 0.2])
    s, at, w, largest, squares = math.sqrt(1 - delta), rng.standard_normal(2), np.zeros(2), 0.0, []
    for _ in range(300):
        gradient = scale * ((1 - s) * w - at)
        largest = max(largest, float(np.linalg.norm(w)))
        squares.append(float(np.sum((scale * (w - at)) ** 2)))
        w = w - 0.5 / scale * (gradient * (1 - kappa) - error * units(gradient))
    return share_of(float(np.mean(squares[150:])), memoryless_floor(delta, scale, largest, kappa=kappa, error=error))


def follows(rng: np.random.Generator) -> float:
    """`PrimalErrorFeedback.bound`: a replica down, and aggregates that err by as much as they may."""
    land, rounds, attack = Landscape.draw(rng), int(rng.choice(_ROUNDS)), str(rng.choice(ATTACKS))
    kappa, error, initial = rng.choice([0.0, 0.0, 0.2, 0.6]), rng.choice([0.0, 0.0, 0.1, 1.0]), rng.choice([0.0, 0.5])
    delta, w = rng.uniform(0.01, 1), land.start(rng)
    v = w - initial * units(rng.standard_normal(3))
    theorem = PrimalErrorFeedback(
        gap=land.loss(w) + 1e-300,
        smoothness=SMOOTHNESS,
        delta=delta,
        rounds=rounds,
        kappa=kappa,
        error=error,
        initial_lag=initial,
    )
    gamma, total, kind = rng.uniform(0.05, 0.999) * theorem.largest_step, 0.0, int(rng.integers(3))
    for _ in range(rounds):
        total += float(np.sum(land.gradient(w) ** 2))
        h = land.gradient(v)
        wrong = (-h, w - v, rng.standard_normal(3))[kind]
        w = w - gamma * (h + (kappa * float(np.linalg.norm(h)) + error) * units(wrong))
        v = v + compressed(w - v, delta, attack, rng)
    return share_of(total / rounds, theorem.bound(gamma))


def reaches_the_minimum(rng: np.random.Generator) -> float:
    """`PrimalErrorFeedback.linear_bound`: the loss after 40 rounds on a bowl that is steep everywhere."""
    delta, rounds, mu = rng.uniform(0.05, 1), 40, 0.3
    s, curvature, w = math.sqrt(1 - delta), np.array([mu, 1.0, SMOOTHNESS]), rng.standard_normal(3)
    initial, attack = rng.choice([0.0, 0.4]), str(rng.choice(ATTACKS))
    v = w - initial * units(rng.standard_normal(3))
    gap = float(np.sum(curvature * w**2)) / 2
    theorem = PrimalErrorFeedback(gap=gap, smoothness=SMOOTHNESS, delta=delta, rounds=rounds, initial_lag=initial)
    largest = theorem.largest_step
    gamma = rng.uniform(0.1, 1) * 0.7 * largest * (1 - s) / (1 - s + mu * largest)  # inside the condition
    for _ in range(rounds):
        w = w - gamma * curvature * v
        v = v + compressed(w - v, delta, attack, rng)
    return share_of(float(np.sum(curvature * w**2)) / 2, theorem.linear_bound(gamma, mu))


def samples(rng: np.random.Generator) -> float:
    """`sampling_noise`: the root mean square error over all samples of nodes."""
    m = int(rng.integers(2, 8))
    sampled, gradients = int(rng.integers(1, m + 1)), rng.standard_normal((m, 3))
    centred = gradients - gradients.mean(axis=0)
    zeta = math.sqrt(float(np.mean(np.sum(centred**2, axis=1))))
    errors = [float(np.sum(centred[list(some)].mean(axis=0) ** 2)) for some in itertools.combinations(range(m), sampled)]
    return share_of(math.sqrt(np.mean(errors)), sampling_noise(m, sampled, zeta))


def feeds_back_both_ways(rng: np.random.Generator) -> float:
    """`FeedbackBothWays.bound`: F_i(w) = F(w) + <a_i, w>, and compressors that err up and down."""
    land, rounds, attacks = Landscape.draw(rng, 2), int(rng.choice(_ROUNDS)), rng.choice(ATTACKS, 2)
    tilts = rng.standard_normal((4, 2)) * rng.choice([0.0, 0.0, 1.0])
    tilts -= tilts.mean(axis=0)
    up, down = rng.uniform(0.02, 1, 2)
    w = land.start(rng)
    theorem = FeedbackBothWays(
        gap=land.loss(w) + 1e-300,
        smoothness=SMOOTHNESS,
        delta_up=up,
        delta_down=down,
        rounds=rounds,
        dissimilarity=math.sqrt(float(np.mean(np.sum(tilts**2, axis=1)))),
    )
    gamma, v, residuals, total = rng.uniform(0.05, 0.999) * theorem.largest_step, w, np.zeros((4, 2)), 0.0
    for _ in range(rounds):
        h = land.gradient(v)
        total += float(h @ h)
        p = gamma * (h + tilts) + residuals
        sent = compressed(p, up, str(attacks[0]), rng)
        residuals = p - sent
        w = w - sent.mean(axis=0)
        v = v + compressed(w - v, down, str(attacks[1]), rng)
    return share_of(total / rounds, theorem.bound(gamma))


def aggregates_differences(rng: np.random.Generator) -> float:
    """`ByzEF21BC.bound`: F_i(w) = sum_k l_ik w_k^2 / 2 + <a_i, w>, and an aggregator that errs by as much as it may."""
    rounds, attacks, robustness = int(rng.choice(_ROUNDS)), rng.choice(ATTACKS, 2), rng.choice([0.0, 0.3, 1.5])
    own = 2.0 + 0.5 * rng.uniform(-1, 1, (4, 2))
    own *= 2.0 / own.mean(axis=0)  # F has L_F = 2 in both directions
    tilts = rng.standard_normal((4, 2)) * rng.choice([0.0, 1.0])
    tilts -= tilts.mean(axis=0)
    up, down = rng.uniform(0.02, 1, 2)
    w, kind = rng.uniform(-1, 1, 2) * rng.choice([1e-6, 2.0]), int(rng.integers(3))
    # ||(l_i - 2) w + a_i||^2 <= 2 ||(l_i - 2) w||^2 + 2 ||a_i||^2, and ||grad F||^2 = 4 ||w||^2
    deviation = float(np.max(np.mean((own - 2.0) ** 2, axis=0)))
    theorem = ByzEF21BC(
        gap=float(w @ w),
        smoothness=2.0,
        delta_up=up,
        delta_down=down,
        rounds=rounds,
        robustness=robustness,
        dissimilarity=math.sqrt(2 * float(np.mean(np.sum(tilts**2, axis=1)))),
        growth=2 * deviation / 4,
        mean_smoothness=math.sqrt(4.0 + deviation),
    )
    gamma, v, total = rng.uniform(0.05, 0.999) * theorem.largest_step, w, 0.0
    kept = own * v + tilts
    for _ in range(rounds):
        total += 4 * float(w @ w)
        mean = kept.mean(axis=0)
        scatter = math.sqrt(float(np.mean(np.sum((kept - mean) ** 2, axis=1))))
        w = w - gamma * (mean + robustness * scatter * units((-mean, w - v, rng.standard_normal(2))[kind]))
        v = v + compressed(w - v, down, str(attacks[1]), rng)
        kept = kept + compressed(own * v + tilts - kept, up, str(attacks[0]), rng)
    return share_of(total / rounds, theorem.bound(gamma))

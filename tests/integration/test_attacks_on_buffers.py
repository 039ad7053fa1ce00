"""Buffers that nodes set, variances and control variates give an attacker nothing."""

import functools

import numpy as np
import pytest

from flwr_robustcomp import Aggregator
from tests.support.control_variates import summed
from tests.support.effort import effort
from tests.support.federation import SHAPE, Federation, descend, noise

SEEDS = range(effort(4, 40))


NETWORK = {"scaler": (32,), "a": (32, 32), "b": (32, 32)}
LINEAR = {"offset": (32,), "scaler": (32,), "a": (8, 32), "b": (8,)}
FLAT = {"offset": (32,), "scaler": (32,), "a": (32,), "b": ()}


def updates_with_scalers(seed, shapes):
    def array(node, name):
        own = noise(seed, node, ord(name[0]), shape=shapes[name])
        return np.asarray(noise(ord(name), shape=shapes[name]) + 0.3 * own if name in ("a", "b") else 100 * own)

    return [{name: array(node, name) for name in shapes} for node in range(7)]


def norm(update):
    return np.hypot.reduce([np.linalg.norm(array) for array in update.values()])


@pytest.mark.parametrize("shapes", [NETWORK, LINEAR, FLAT])
@pytest.mark.parametrize("weights", [1, -1, 30])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_huge_buffer_pulls_no_harder_than_an_honest_update(seed, weights, shapes):
    honest = updates_with_scalers(seed, shapes)
    attack = honest[0] | {"scaler": np.full(32, 1e12, "f4")} | {name: np.asarray(weights * honest[0][name]) for name in "ab"}
    step = Aggregator(trim=2)([attack, attack, *honest[2:]])
    assert norm(step) <= max(map(norm, honest))
    assert np.linalg.norm(step["scaler"]) <= max(np.linalg.norm(update["scaler"]) for update in honest)


@pytest.mark.parametrize("shapes", [NETWORK, LINEAR, FLAT])
def test_a_buffer_does_not_hide_reversed_weights(shapes):
    aggregate = Aggregator(trim=1)
    for round_ in range(6):
        updates = updates_with_scalers(round_, shapes)
        updates[0] |= {name: np.asarray(-updates[0][name]) for name in "ab"}
        aggregate(updates)
    assert aggregate.weights[0] < 0.1 * aggregate.weights[1]


SPIKE = np.pad(np.ones((1, 1), np.float32), [(0, side - 1) for side in SHAPE])
ATTACKS = {
    "one entry": lambda total, own: own + 3 * SPIKE,
    "scaled": lambda total, own: 50 * own,
    "the sum itself, which is an update of zero": lambda total, own: total,
    "near the sum, which travels rounded": lambda total, own: total + own,
    "the largest number": lambda total, own: np.full_like(own, 3e38),
}


@functools.cache
def strict_sum(attack):
    return summed(attack, strategy={"strict": True})["c"]  # these nodes agree at first, and never undo an attack


@pytest.mark.slow
@pytest.mark.parametrize("attack", ATTACKS)
def test_summed_changes_pass_the_defence(attack):
    assert abs(strict_sum(ATTACKS[attack]) - strict_sum(None)).max() < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 3000])
def test_a_variance_stays_positive(size):
    def fit(model, node, round_):
        return descend(model, node, round_) | {"v": model["v"] * np.float32(0.01) - np.float32(0.1 * (node == 0))}

    federation = Federation(fit)
    final = federation.run({"w": noise(0), "v": np.ones(size, np.float32)})
    assert all(model["v"].min() > 0 for model in (final, *federation.received.values()))
    assert final["v"].max() < 0.01

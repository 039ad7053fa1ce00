"""Buffers that nodes set, variances and control variates give an attacker nothing."""

import numpy as np
import pytest

from flwr_robustcomp import Aggregator
from tests.support.control_variates import summed
from tests.support.effort import effort
from tests.support.federation import SHAPE, Federation, descend, noise

SEEDS = range(effort(4, 40))


def updates_with_scalers(seed):
    return [
        {
            "scaler": 100 * noise(seed, node, 0, shape=(32,)),
            "a": noise(1, shape=(32, 32)) + 0.3 * noise(seed, node, 1, shape=(32, 32)),
            "b": noise(2, shape=(32, 32)) + 0.3 * noise(seed, node, 2, shape=(32, 32)),
        }
        for node in range(7)
    ]


def norm(update):
    return np.hypot.reduce([np.linalg.norm(array) for array in update.values()])


@pytest.mark.parametrize("weights", [1, -1, 30])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_huge_buffer_pulls_no_harder_than_an_honest_update(seed, weights):
    honest = updates_with_scalers(seed)
    attack = {"scaler": np.full(32, 1e12, "f4"), "a": weights * honest[0]["a"], "b": weights * honest[0]["b"]}
    step = Aggregator(trim=2)([attack, attack, *honest[2:]])
    assert norm(step) <= max(map(norm, honest))
    assert np.linalg.norm(step["scaler"]) <= max(np.linalg.norm(update["scaler"]) for update in honest)


def test_a_buffer_does_not_hide_reversed_weights():
    aggregate = Aggregator(trim=1)
    for round_ in range(6):
        updates = updates_with_scalers(round_)
        updates[0] |= {name: -updates[0][name] for name in "ab"}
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


@pytest.mark.slow
@pytest.mark.parametrize("attack", ATTACKS)
def test_summed_changes_pass_the_defence(attack):
    strict = {"strict": True}  # these nodes agree at first, and never undo an attack
    assert abs(summed(ATTACKS[attack], strategy=strict)["c"] - summed(strategy=strict)["c"]).max() < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 3000])
def test_a_variance_stays_positive(size):
    def fit(model, node, round_):
        return descend(model, node, round_) | {"v": model["v"] * np.float32(0.01) - np.float32(0.1 * (node == 0))}

    federation = Federation(fit)
    final = federation.run({"w": noise(0), "v": np.ones(size, np.float32)})
    assert all(model["v"].min() > 0 for model in (final, *federation.received.values()))
    assert final["v"].max() < 0.01

"""A buffer that each node sets from its own data costs no node its training, and gives an attacker nothing."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Aggregator
from tests.support.any_app import App, reply
from tests.support.effort import effort
from tests.support.federation import noise, values

SEEDS = range(effort(4, 40))


@pytest.mark.parametrize("seed", SEEDS)
def test_the_weights_are_those_of_fedavg_whatever_the_units_of_a_nodes_buffer(seed):
    rng = np.random.default_rng(seed)
    side = (24, 128)[seed % 2]  # a small model, and one that is compressed
    buffer_shape = [(side,), (), (2, side), (1, side)][seed % 4]
    units = rng.uniform(0.7, 1.5, 6)
    units[: rng.integers(1, 3)] = 10 ** rng.uniform(1, 4)
    first = {"scaler": np.ones(buffer_shape, "f4"), "a": noise(0, shape=(side, side)), "b": noise(1, shape=(side, side))}

    def optimum(node, name):
        return noise(2, ord(name), shape=(side, side)) + 0.5 * noise(3, ord(name), node, shape=(side, side))

    def train(node, round_, content):
        model = values(content["arrays"])
        scaler = 1000 * units[node] * np.random.default_rng([node, round_]).uniform(0.9, 1.1, buffer_shape)
        return reply({"scaler": np.asarray(scaler, "f4"), **{name: (model[name] + optimum(node, name)) / 2 for name in "ab"}})

    def error(settings):
        final = App(train, 6, settings).run(FedAvg(fraction_evaluate=0.0), first, 8)
        return np.linalg.norm(final["a"] - optimum(0, "a"))

    assert error({}) < 1.05 * error(None)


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

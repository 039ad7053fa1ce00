"""An app that adds up some arrays of its replies, as SCAFFOLD does."""

import numpy as np
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_strategy
from tests.support.federation import SHAPE, Federation, noise, record, values


class Summing(FedAvg):
    """Adds the mean of the replies' "c" and "small" to the model's, as SCAFFOLD does with its control variates."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = values(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        mean = values(arrays)
        return record(mean | {name: self.model[name] + mean[name] for name in ("c", "small")}), metrics


def change(node, round_, shape):
    """A large first change, and small ones after it."""
    return noise(3, shape=shape) * (round_ == 1) + 0.01 * noise(4, node, round_, shape=shape)


def first_model(shape):
    return {"w": noise(9, shape=shape), "c": np.zeros(shape, np.float32), "small": np.zeros(7, np.float32)}


def fit(model, node, round_):
    shape = model["w"].shape
    trained = 0.9 * model["w"] + 0.1 * noise(node, shape=shape)
    return {"w": trained, "c": change(node, round_, shape), "small": change(node, round_, (7,))}


def summed(attack=None, shape=SHAPE, **table):
    def attacked(model, node, round_):
        reply = fit(model, node, round_)
        if attack and node == 0 and round_ > 1:
            reply["c"] = attack(model["c"], reply["c"])
        return reply

    federation = Federation(attacked, **table)
    strategy = Summing(fraction_evaluate=0.0)
    strategy = strategy if federation.plain else configured_strategy(strategy, federation.config)
    return federation.run(first_model(shape), 8, strategy=strategy)

"""A small federation with a root."""

import logging

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import (
    Checkpointed,
    Identity,
    RobustCompressed,
    TrustedRoot,
    configured_mod,
    configured_strategy,
)
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.rounds import answer, ask

SHAPE = (8, 40)
TARGET = np.random.default_rng(0).normal(size=SHAPE)
START = {
    "w": np.zeros(SHAPE),
    "frozen": np.linspace(-1, 1, 5),
    "bn.running_mean": np.zeros(3),
    "bn.running_var": np.ones(3),
    "bn.num_batches_tracked": np.array(0),
}


def record(model):
    return ArrayRecord({name: Array(np.asarray(array)) for name, array in model.items()})


def values(arrays):
    return {name: array.numpy() for name, array in arrays.items()}


def fit(model, *seed, rate=0.3):
    noise = np.random.default_rng(seed).normal(size=SHAPE)
    statistics = {name: (model[name] + 2) / 2 for name in ("bn.running_mean", "bn.running_var")}
    counter = {"bn.num_batches_tracked": model["bn.num_batches_tracked"] + 1}
    return model | statistics | counter | {"w": model["w"] + rate * (TARGET + 0.1 * noise - model["w"])}


def root(server_round, arrays):
    return fit(values(arrays), server_round, 99)


def uphill(model, *seed):
    return fit(model, *seed, rate=-0.45)


def run(
    attackers=0, attack=uphill, *, nodes=5, rounds=10, inner=None, table=None, folder=None, claim=10**6, filters=None, **options
):
    """Return the last model and the strategy. The first partitions attack."""
    config = {f"robustcomp.{key}": value for key, value in (table or {}).items()}
    if filters:
        config.setdefault("robustcomp.strategy.filters", filters)
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        node, model = context.node_config["partition-id"], values(message.content["arrays"])
        trained = (attack if node < attackers else fit)(model, message.content["config"]["server-round"], node)
        metrics = MetricRecord({"num-examples": claim if node < attackers else 100})
        return Message(RecordDict({"arrays": record(trained), "metrics": metrics}), reply_to=message)

    strategy = configured_strategy(inner or FedAvg(fraction_evaluate=0.0), config, **{"root": root} | options)
    with InProcessGrid(app, nodes, run_config=config) as grid:
        started = Checkpointed(strategy, folder) if folder else strategy
        return values(started.start(grid, record(START), rounds).arrays), strategy


def error(model):
    return np.linalg.norm(model["w"] - TARGET) / np.linalg.norm(TARGET)


def weights(strategy):
    return [weight for _, weight in sorted(strategy.reports[-1].weights.items())]


def warnings_of(caplog, topic="root"):
    return [line.getMessage() for line in caplog.records if line.levelno == logging.WARNING and topic in line.getMessage()]


def play(strategy, rows, claims, round_):
    model = {"w": torch.zeros(rows.shape[1])}
    replies = [
        answer(message, torch.from_numpy(row).float(), Identity(), metrics={"num-examples": int(claim)}, model=model)
        for message, row, claim in zip(ask(strategy, len(rows), model, round_), rows, claims, strict=True)
    ]
    strategy.aggregate_train(round_, replies)
    return strategy.reports[-1]


def steady(update, **options):
    """Return a strategy whose root always has this update."""
    return RobustCompressed(compressor=Identity(), root=TrustedRoot(lambda *_: {"w": update}, reply="update"), **options)


def raises(server_round, arrays):
    raise OSError("the disk is gone")

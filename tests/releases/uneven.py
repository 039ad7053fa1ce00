"""A federation on which small changes of the aggregation show, run by whichever release is imported.

Updates have heavy tails, rows that few nodes move, and zeros. Nodes differ in size and in the length of their updates, and one
pushes the other way. The model has double precision, so that a sum's order flips no bit of the next round's code.
"""

import base64
import functools

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import strategy as flower

import flwr_robustcomp as ours
from flwr_robustcomp.simulations import InProcessGrid

SHAPES = {"weight": (128, 128), "embedding": (64, 64), "head": (8, 20), "bias": (20,)}
SIZES = (30, 900, 12, 200, 55, 8, 400, 75, 20, 140, 60)


class Reading(flower.FedAvg):
    """Computes the mean itself."""

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if reply.has_content()]
        return flower.strategy_utils.aggregate_arrayrecords(contents, "num-examples"), MetricRecord()


class Damped(flower.FedAvg):
    """Shrinks the model by the largest loss that its metrics function saw."""

    def __init__(self, **options):
        super().__init__(train_metrics_aggr_fn=self.largest, **options)

    def largest(self, contents, key):
        return MetricRecord({"loss": max(content["metrics"]["loss"] for content in contents)})

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return _record({name: w.numpy() * (1 - 1e-8 * metrics["loss"]) for name, w in arrays.items()}), metrics


class Sampling(flower.FedAvg):
    """Leaves out another partition in each round."""

    def configure_train(self, server_round, arrays, config, grid):
        messages = super().configure_train(server_round, arrays, config, grid)
        return [message for message in messages if grid.partition_of[message.metadata.dst_node_id] != server_round + 2]


STRATEGIES = {
    "Sampling": Sampling,
    "FedAvg": flower.FedAvg,
    "FedAdam": functools.partial(flower.FedAdam, tau=0.1),
    "FedAvgM": functools.partial(flower.FedAvgM, server_momentum=0.5),
    "FedMedian": flower.FedMedian,
    "MultiKrum": functools.partial(flower.MultiKrum, num_malicious_nodes=2, num_nodes_to_select=4),
    "Reading": Reading,
    "Damped": Damped,
    "private": lambda **options: flower.DifferentialPrivacyServerSideFixedClipping(
        flower.FedAvg(**options), 0.0, 3.0, len(SIZES)
    ),
}


@functools.cache
def _draw(*seed):
    rng = np.random.RandomState(seed)
    return {name: 0.01 * rng.standard_t(2.5, shape) for name, shape in SHAPES.items()}


INITIAL = {name: 25 * w for name, w in _draw(2).items()}


def update(node, round_):
    length = -1.5 if node == 0 else (SIZES[node] / 60) ** 0.3
    x = {name: length * (_draw(0)[name] + 0.7 * noise) for name, noise in _draw(1, node, round_).items()}
    x["embedding"][np.arange(64) % 4 != node % 4] *= 1e-3
    x["weight"][:2] = x["weight"][5, node::3] = 0
    return x


def _record(model):
    return ArrayRecord({name: Array(x) for name, x in model.items()})


def _root(share):
    """Return a root whose loss is least after part of a step, so that steps are halved."""

    def train(server_round, arrays):
        return {name: arrays[name].numpy() - x for name, x in update(len(SIZES) - 1, server_round + 100).items()}

    def loss(server_round, arrays):
        return sum(np.sum((arrays[name].numpy() - w + 0.3 * _draw(0)[name]) ** 2) for name, w in INITIAL.items())

    return ours.TrustedRoot(train, loss, share=share)


def _app(faults):
    def has(fault, message, context):
        nodes, rounds = faults.get(fault, ((), ()))
        return context.node_config["partition-id"] in nodes and message.content["config"]["server-round"] in rounds

    def garble(message, context, call_next):
        garbled, reply = has("malformed", message, context), call_next(message, context)
        if garbled:
            reply.content["arrays"] = _record({"other": np.zeros(1)})
        return reply

    app = ClientApp(mods=[garble, ours.configured_mod])

    @app.train()
    def train(message, context):
        if has("failing", message, context):
            raise RuntimeError("this node fails")
        node, model = context.node_config["partition-id"], {name: w.numpy() for name, w in message.content["arrays"].items()}
        x = update(node, message.content["config"]["server-round"])
        still = SHAPES if has("idle", message, context) else ["head"] if has("headless", message, context) else []
        rate = 30 if has("long", message, context) else 1
        trained = {name: w if name in still else w - rate * (x[name] + 0.002 * w) for name, w in model.items()}
        metrics = MetricRecord({"num-examples": SIZES[node], "loss": 1e6 if node == 4 else 1.0 + node})
        return Message(RecordDict({"arrays": _record(trained), "metrics": metrics}), reply_to=message)

    return app


def run(config, strategy=None, rounds=2, nodes=None, faults=None, roster=None, checkpoint=None, root=None):
    """Return how far the model has moved, as text for `moved`.

    ``faults`` gives each fault's partitions and rounds, and ``roster`` lists entries by partition.
    ``root`` is the share of a root.
    """
    with InProcessGrid(_app(faults or {}), nodes or len(SIZES), run_config=config) as grid:
        options = {"roster": {node: roster[partition] for node, partition in grid.partition_of.items()}} if roster else {}
        options |= {} if root is None else {"root": _root(root)}
        if strategy is None:
            server = ours.Settings.from_run_config(config).make_strategy(fraction_evaluate=0.0, **options)
        else:
            server = ours.configured_strategy(STRATEGIES[strategy](fraction_evaluate=0.0), config, **options)
        if checkpoint:
            server = ours.Checkpointed(server, checkpoint)
        model = server.start(grid, _record(INITIAL), rounds).arrays or _record(INITIAL)
    return base64.b64encode(np.concatenate([(model[name].numpy() - w).ravel() for name, w in INITIAL.items()])).decode()


def moved(text):
    return np.frombuffer(base64.b64decode(text))

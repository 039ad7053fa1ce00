"""An app of NumPy arrays that runs under FedAvg or under the plugin, and keeps what its nodes saw."""

import copy
import functools

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp.component import flatten
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import InProcessGrid

SHAPE = (128, 160)
"""Of an array that is no small model."""


def noise(*seed, shape=SHAPE):
    return _drawn(seed, shape).copy()


@functools.lru_cache(maxsize=64)
def _drawn(seed, shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def descend(model, node, round_):
    """Move "w" a fifth of the way to the node's optimum."""
    return model | {"w": (0.8 * model["w"] + 0.2 * (noise(1) + 0.3 * noise(2, node))).astype(model["w"].dtype)}


def record(model):
    return ArrayRecord({name: Array(np.asarray(value)) for name, value in model.items()})


def values(arrays):
    return {name: array.numpy() for name, array in arrays.items()}


class Federation:
    """`received` has each model that the app got, and `wire` each request and reply, by (kind, round, node)."""

    def __init__(self, fit=descend, *, nodes=5, mod=configured_mod, **table):
        self.config, self.plain = flatten({"robustcomp": table}) if table else {}, mod is None
        self.received, self.wire = {}, {}

        def key(message, context):
            return message.metadata.message_type, message.content["config"]["server-round"], context.node_config["partition-id"]

        def tap(message, context, call_next):
            request, reply = message.content.copy(), call_next(message, context)
            self.wire.setdefault(key(message, context), []).append((request, copy.deepcopy(reply.content)))
            return reply

        def answer(message, context):
            kind, round_, node = key(message, context)
            self.received[kind, round_, node] = model = values(message.content["arrays"])
            trained = {"arrays": record(fit(copy.deepcopy(model), node, round_))} if kind == "train" else {}
            return Message(RecordDict({**trained, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

        app = ClientApp(mods=[tap] if self.plain else [tap, mod])
        app.train()(answer)
        app.evaluate()(answer)
        self.grid = InProcessGrid(app, nodes, run_config=self.config)

    def run(self, model=None, rounds=4, *, strategy=None, wrap=lambda strategy: strategy, **sampling):
        make = FedAvg if self.plain else Settings.from_run_config(self.config).make_strategy
        self.strategy = strategy or make(**{"fraction_evaluate": 0.0, **sampling})
        with seeded_python(0, "sample"):
            return values(wrap(self.strategy).start(self.grid, record(model or {"w": noise(0)}), rounds).arrays)

    @property
    def faults(self):
        return [report for report in self.strategy.reports if report.rejected or report.skipped or report.resent]

    def bytes_down(self, *key):
        return sum(len(array.data) for request, _ in self.wire[key] for array in request["arrays"].values())

    def form_up(self, round_, node):
        return next(iter(self.wire["train", round_, node][-1][1]["arrays"].values())).stype.split("/")[1]

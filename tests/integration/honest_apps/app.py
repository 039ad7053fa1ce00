"""An honest app with its check, and its run under the plugin or under plain Flower."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial

from flwr.app import Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import InProcessGrid
from tests.support import old_apps
from tests.support.federation import record, values

TRAINING_ONLY = partial(FedAvg, fraction_evaluate=0.0)


def usual_reply(node, request, arrays):
    metrics = {"metrics": MetricRecord({"num-examples": 1})}
    return {"arrays": arrays, **metrics} if request.metadata.message_type == "train" else metrics


@dataclass(frozen=True)
class App:
    start: dict
    """The first model, as NumPy arrays by name."""
    fit: Callable
    """Takes the model, the node and the round, and returns the trained model."""
    check: Callable
    """Takes the `Run`, and asserts what compression or the defence could spoil."""
    rounds: int = 4
    nodes: int = 5
    strategy: Callable = TRAINING_ONLY
    reply: Callable = usual_reply
    """Takes the node, the request and the trained arrays, and returns the reply's records."""
    skips_rounds: bool = False
    """Whether the app's strategy returns no model in some rounds."""


class Run:
    """``settings`` are keys under robustcomp, or None for plain Flower. ``protect`` returns the strategy from the app."""

    def __init__(self, app, settings, protect=None):
        self.app = app
        self.models = []
        """The server's models; the index is the round."""
        self.received = {}
        """The nodes' models, by kind of message, round and node."""
        self.config = {f"robustcomp.{key}": value for key, value in (settings or {}).items()}
        self.mods = [] if settings is None else [configured_mod]
        if settings is None:
            self.strategy = app.strategy()
        elif protect:
            self.strategy = protect(app)
        else:
            self.strategy = configured_strategy(self.stock(), self.config)
        with seeded_python(0, "sample"):
            self.play()

    @cached_property
    def plain(self):
        return Run(self.app, None)

    @property
    def final(self):
        return self.models[-1]

    @property
    def reports(self):
        return self.strategy.reports

    @property
    def all_models(self):
        """Those of the server and of the nodes."""
        return [*self.models, *self.received.values()]

    def stock(self):
        return self.app.strategy()

    def play(self):
        def answer(request, context):
            kind, node = request.metadata.message_type, context.node_config["partition-id"]
            round_ = len(self.models)
            model = values(request.content["arrays"])
            self.received[kind, round_, node] = copy.deepcopy(model)
            trained = record(self.app.fit(model, node, round_))
            return Message(RecordDict(self.app.reply(node, request, trained)), reply_to=request)

        def keep(_, arrays):
            self.models.append(values(arrays))

        client = ClientApp(mods=self.mods)
        client.train()(answer)
        client.evaluate()(answer)
        with InProcessGrid(client, self.app.nodes, run_config=self.config) as grid:
            self.result = self.strategy.start(grid, record(self.app.start), self.app.rounds, evaluate_fn=keep)


class OldApiRun(Run):
    """The app's training in a `NumPyClient`, under the old API's FedAvg."""

    def stock(self):
        return OldFedAvg(**old_options(self.app), min_available_clients=self.app.nodes)

    def play(self):
        run = self

        class Client(NumPyClient):
            def __init__(self, node):
                self.node = node

            def fit(self, parameters, config):
                model = dict(zip(run.app.start, parameters, strict=True))
                round_ = len(run.strategy.models)
                run.received["train", round_, self.node] = copy.deepcopy(model)
                return list(run.app.fit(model, self.node, round_).values()), 1 + self.node, {}

        client = old_apps.client_app(self.mods, Client)
        old_apps.run(client, lambda: self.strategy, nodes=self.app.nodes, rounds=self.app.rounds, **self.config)
        self.models = [dict(zip(self.app.start, model, strict=True)) for model in self.strategy.models]


def old_options(app):
    return {"initial_parameters": old_apps.parameters(list(app.start.values())), "fraction_evaluate": 0.0}

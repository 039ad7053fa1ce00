"""Every way to build a server, run on fixed seeds by whichever release is imported.

`add_release` runs this module on a release's own code, and keeps the models, reports and checkpoints. The tests replay
the same runs on the current code.
"""

import functools
import json
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

import flwr_robustcomp as ours
from flwr_robustcomp.simulations import InProcessGrid, run_server_app

NODES, ROUNDS, STOPPED = 7, 3, 1
SMALL, LARGE = (6, 5), (128, 160)
"""Of the weights. Only a large model is compressed and clipped by coordinate; files are kept of a small one."""


class Saving(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        self.best, metrics = super().aggregate_train(server_round, replies)
        return self.best, metrics


class Reading(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if reply.has_content()]
        return new.strategy_utils.aggregate_arrayrecords(contents, "num-examples"), MetricRecord()


class OwnMomentum(new.FedAvgM):
    def summary(self):
        pass


class OldReading(old.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        models = [(parameters_to_ndarrays(result.parameters), result.num_examples) for _, result in results]
        return ndarrays_to_parameters(old.aggregate.aggregate(models)), {}


@functools.cache
def _noise(seed, shape):
    return np.random.RandomState(seed).normal(size=shape).astype(np.float32)


def noise(*seed, shape):
    return _noise(seed, shape).copy()


def initial(shape):
    return {"weight": noise(0, shape=shape), "bias": noise(1, shape=shape[1]), "frozen": noise(2, shape=(3, 4))}


def trained(model, node):
    """Move a fifth of the way to the node's optimum; node 0 goes ten times as far the other way."""
    rate = -2.0 if node == 0 else 0.2
    optima = {name: noise(3, shape=w.shape) + 0.3 * noise(4, node, shape=w.shape) for name, w in model.items()}
    return {name: w if name == "frozen" else w + np.float32(rate) * (optima[name] - w) for name, w in model.items()}


def _old(cls, **options):
    sampling = {"min_fit_clients": NODES, "min_available_clients": NODES}
    return lambda start: cls(initial_parameters=start, **sampling, **options)


def _configured(make, **table):
    config = {f"robustcomp.{key.replace('__', '.')}": value for key, value in table.items()}
    return config, lambda start: ours.configured_strategy(make(start), config)


def _built(make, compressor="drive"):
    return {"robustcomp.compressor": compressor}, make


def _new(cls, *args, **options):
    return lambda start: cls(*args, **options)


ENTRIES = {
    "fed-avg": _configured(_new(new.FedAvg)),
    "fed-prox": _configured(_new(new.FedProx, proximal_mu=0.1)),
    "fed-avg-m": _configured(_new(new.FedAvgM, server_momentum=0.5)),
    "fed-adam": _configured(_new(new.FedAdam, tau=0.1)),
    "fed-yogi": _configured(_new(new.FedYogi, eta=0.1, tau=0.1)),
    "fed-adagrad": _configured(_new(new.FedAdagrad, tau=0.1)),
    "fed-median": _configured(_new(new.FedMedian)),
    "fed-trimmed-avg": _configured(_new(new.FedTrimmedAvg)),
    "krum": _configured(_new(new.Krum, num_malicious_nodes=1)),
    "q-fed-avg": _configured(_new(new.QFedAvg, client_learning_rate=1.0, q=0.01)),
    "saving": _configured(_new(Saving)),
    "reading": _configured(_new(Reading)),
    "own-momentum": _configured(_new(OwnMomentum, server_momentum=0.5)),
    "private": _configured(lambda start: new.DifferentialPrivacyServerSideFixedClipping(new.FedAvg(), 0.0, 9.0, NODES)),
    "rule": _configured(_new(new.FedMedian), strategy__rule="trimmed-mean"),
    "step": _configured(_new(new.FedAdam), step="momentum"),
    "radius": _configured(_new(new.FedAdam, tau=0.1), strategy__radius=5.0),
    "threshold": _configured(_new(new.FedAdam), strategy__name="norm-threshold", strategy__trim=1),
    "by-name": _configured(_new(new.FedAvg), strategy="fed-median"),
    "robust-compressed": _built(lambda start: ours.RobustCompressed(compressor=ours.Drive(), filters="directions")),
    "norm-threshold": _built(lambda start: ours.NormThreshold(compressor=ours.Drive(), trim=1)),
    "decompressed": _built(lambda start: ours.Decompressed(new.FedAvgM(server_momentum=0.5), compressor=ours.Drive())),
    "old.fed-avg": _configured(_old(old.FedAvg)),
    "old.fed-avg-m": _configured(_old(old.FedAvgM, server_momentum=0.5)),
    "old.fed-adam": _configured(_old(old.FedAdam, tau=0.1)),
    "old.fed-median": _configured(_old(old.FedMedian)),
    "old.reading": _configured(_old(OldReading)),
    "old.decompressed": _built(lambda start: ours.DecompressedFit(_old(old.FedMedian)(start), compressor=ours.Drive())),
    "old.strategy": _built(
        lambda start: ours.OldStrategy(
            ours.NormThreshold(compressor=ours.Drive(), trim=1, min_train_nodes=NODES, min_available_nodes=NODES),
            initial_parameters=start,
        )
    ),
}
"""A run config, and what builds the strategy from the old API's initial parameters."""


def build(name, shape):
    return ENTRIES[name][1](ndarrays_to_parameters(list(initial(shape).values())))


def run(name, strategy, shape, rounds=ROUNDS):
    """Return four fixed projections of the last model."""
    start, config = initial(shape), ENTRIES[name][0]
    model = (_run_old if name.startswith("old.") else _run_new)(strategy, start, config, rounds)
    x = np.concatenate([array.ravel() for array in model]).astype(np.float64)
    return (np.random.RandomState(0).normal(size=(4, x.size)) @ x / np.sqrt(x.size)).tolist()


def _run_new(strategy, start, config, rounds):
    app = ClientApp(mods=[ours.configured_mod])

    @app.train()
    def train(message, context):
        model = trained({name: x.numpy() for name, x in message.content["arrays"].items()}, context.node_config["partition-id"])
        content = {"arrays": _record(model), "metrics": MetricRecord({"num-examples": 8, "train_loss": 1.0})}
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 8, "loss": 1.0})}), reply_to=message)

    with InProcessGrid(app, NODES, run_config=config) as grid:
        return strategy.start(grid, _record(start), num_rounds=rounds).arrays.to_numpy_ndarrays()


def _record(model):
    return ArrayRecord({name: Array(x) for name, x in model.items()})


def _run_old(strategy, start, config, rounds):
    class Client(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, weights, config):
            return list(trained(dict(zip(start, weights, strict=True)), self.node).values()), 8, {}

        def evaluate(self, weights, config):
            return 1.0, 8, {}

    app = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client(), mods=[ours.configured_mod])
    with InProcessGrid(app, NODES, run_config=config) as grid:
        (manager := SimpleClientManager()).partition_of = grid.partition_of  # nobody waits for further nodes
        server = Server(client_manager=manager, strategy=strategy)
        run_server_app(ServerApp(server_fn=lambda _: ServerAppComponents(server=server, config=ServerConfig(rounds))), grid)
    return parameters_to_ndarrays(server.parameters)


def counts(strategy):
    return [[len(report.kept), len(report.trimmed), len(report.rejected), report.skipped] for report in strategy.reports]


def write():
    """Write stopped checkpoints into the working directory, and the results into ``entries.json``."""
    noted = {}
    for name in ENTRIES:
        try:
            strategy = build(name, LARGE)
        except ours.ConfigurationError as error:
            print(f"skipped {name}: {str(error)[:100]!r}")
            continue
        noted[name] = {"large": run(name, strategy, LARGE), "counts": counts(strategy)}
        noted[name]["small"] = run(name, build(name, SMALL), SMALL)
        if not name.startswith("old."):
            run(name, ours.Checkpointed(build(name, SMALL), name), SMALL, STOPPED)
    Path("entries.json").write_text(json.dumps(noted, indent=1))

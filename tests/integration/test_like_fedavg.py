"""Generated honest apps give what FedAvg gives: exactly without compression, and with intact buffers under the defaults."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import (
    Arraywise,
    Decompressed,
    DecompressedFit,
    Downlink,
    Drive,
    Identity,
    OldStrategy,
    RobustCompressed,
    Settings,
    configured_mod,
    wire,
)
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.simulations import InProcessGrid
from tests.support import old_apps
from tests.support.effort import effort

NORM_NAMES = {
    "pytorch": ("bn.weight", "bn.bias", "bn.running_mean", "bn.running_var"),
    "keras": ("bn/gamma", "bn/beta", "bn/moving_mean", "bn/moving_variance"),
    "keras 2": ("bn/gamma:0", "bn/beta:0", "bn/moving_mean:0", "bn/moving_variance:0"),
    "flax": ("params.BN_0.scale", "params.BN_0.bias", "batch_stats.BN_0.mean", "batch_stats.BN_0.var"),
}
OVERRIDES = ("nothing", "reads replies", "own messages", "edits messages", "model per node")


@dataclass
class App:
    seed: int
    model: dict[str, np.ndarray]  # by role
    names: dict[str, str]
    reply_dtype: type
    examples: list[int]
    fraction: float
    arrays_key: str
    metrics_key: str
    override: str
    empties_request: bool

    def record(self, model):
        return ArrayRecord({self.names[role]: Array(np.asarray(array)) for role, array in model.items()})

    def by_role(self, record):
        return {role: wire.read_dense(record[name]).numpy() for role, name in self.names.items()}

    def trained(self, model, node):
        rng, after = np.random.default_rng([self.seed, node]), dict(model)
        for role in [role for role in model if role in ("kernel", "bias", "scale", "shift", "mean", "clone")]:
            target = self.model[role] + 0.3 + 0.1 * rng.normal(size=model[role].shape)
            after[role] = ((model[role] + target) / 2).astype(self.reply_dtype)
        after["variance"] = (0.001 * model["variance"] * rng.uniform(1, 2, 12)).astype(self.reply_dtype)
        after["tied"] = after["kernel"]
        if "counter" in model:
            after["counter"] = np.asarray(model["counter"] + 3)
        if "range" in model:
            after["range"] = np.minimum(model["range"], np.float32(-node))
        return after

    def check_invariants(self, model):
        assert (model["variance"] > 0).all()
        np.testing.assert_array_equal(model["mask"], self.model["mask"])
        np.testing.assert_array_equal(model["ids"], self.model["ids"])
        np.testing.assert_array_equal(model["tied"], model["kernel"])


def generate(seed, rows=20):
    rng = np.random.default_rng(seed)

    def pick(*options):
        return options[rng.integers(len(options))]

    dtype = pick(np.float32, np.float64)
    kernel, zeros, ones = rng.normal(size=(rows, 12)).astype(dtype), np.zeros(12, dtype), np.ones(12, dtype)
    model = {"kernel": kernel, "bias": zeros, "scale": ones, "shift": zeros, "mean": zeros, "variance": ones}
    model |= {"counter": np.array(0), "tied": kernel, "clone": kernel, "ids": np.arange(50), "range": np.array([np.inf], dtype)}
    model["mask"] = np.triu(np.full((16, 16), pick(-np.inf, np.nan, -1e38, 1.0), dtype), 1)
    for role in ("bias", "scale", "counter", "range"):
        if rng.random() < 0.4:
            del model[role]
    if pick(False, False, True):  # as Flax flattens its variables
        model = {"mean": zeros, "variance": ones} | model
    style = pick("list", "list", "list", *NORM_NAMES)
    named = dict(zip(("scale", "shift", "mean", "variance"), NORM_NAMES.get(style, ()), strict=False))
    names = {role: str(index) if style == "list" else named.get(role, role) for index, role in enumerate(model)}
    examples = rng.integers(1, 500, pick(6, 8)).tolist()
    if np.isfinite(model["mask"]).all():  # FedAvg computes 0 * inf
        examples[0] = pick(0, 7)
    keys = pick("arrays", "weights"), pick("metrics", "scores")
    override = OVERRIDES[seed % len(OVERRIDES)]
    return App(seed, model, names, pick(np.float32, np.float64), examples, pick(1.0, 0.7), *keys, override, pick(False, True))


def client_app(app, mods, received):
    def reply(message, context):
        node, model = int(context.node_config["partition-id"]), app.by_role(message.content["arrays"])
        received.append(model)
        if app.empties_request:
            message.content["arrays"].clear()
        metrics = {"num-examples": app.examples[node], "auc": np.nan if node % 2 else 0.5, "labels": [node] * (node + 1)}
        records = {app.metrics_key: MetricRecord(metrics), "site": ConfigRecord({"name": f"site {node}"})}
        return Message(RecordDict({app.arrays_key: app.record(app.trained(model, node)), **records}), reply_to=message)

    client = ClientApp(mods=mods)
    client.train()(reply)
    client.evaluate()(reply)
    return client


def strategy_of(app, base, **options):
    def summarise(contents, weight_key):
        summary = MetricRecord()
        for content in contents:
            metrics, kernel = content[app.metrics_key], content[app.arrays_key][app.names["kernel"]].numpy()
            numbers = [len(content), metrics[weight_key], np.isnan(metrics["auc"]), kernel.mean(), *metrics["labels"]]
            summary[content["site"]["name"]] = [float(number) for number in numbers]
        return summary

    def shifted(arrays, by):
        model = app.by_role(arrays)
        return app.record(model | {"clone": model["clone"] + by})

    class ReadsReplies(base):
        def aggregate_train(self, server_round, replies):
            assert len(replies) == sum(app.metrics_key in reply.content for reply in replies)
            return super().aggregate_train(server_round, replies)

    class OwnMessages(base):
        def configure_train(self, server_round, arrays, config, grid):
            return [Message(RecordDict({"arrays": arrays}), node, "train") for node in sorted(grid.get_node_ids())[1:]]

        def configure_evaluate(self, server_round, arrays, config, grid):
            return [Message(RecordDict({"arrays": arrays}), node, "evaluate") for node in grid.get_node_ids()]

    class EditsMessages(base):
        def configure_train(self, server_round, arrays, config, grid):
            for message in super().configure_train(server_round, arrays, config, grid):
                message.content["arrays"] = shifted(arrays, 1)
                message.content["config"]["server-round"] = server_round - 1
                yield message

    class ModelPerNode(base):
        def configure_train(self, server_round, arrays, config, grid):
            nodes = enumerate(sorted(grid.get_node_ids()))
            return [Message(RecordDict({"arrays": shifted(arrays, index % 3)}), node, "train") for index, node in nodes]

    kind = dict(zip(OVERRIDES, (base, ReadsReplies, OwnMessages, EditsMessages, ModelPerNode), strict=True))[app.override]
    return kind(fraction_train=app.fraction, train_metrics_aggr_fn=summarise, evaluate_metrics_aggr_fn=summarise, **options)


def run(app, strategy, compressor=None):
    """Return the result, and every model that a node received."""
    received = []
    client = client_app(app, [configured_mod] if compressor else [], received)
    config = {"robustcomp.compressor": compressor} if compressor else {}
    with InProcessGrid(client, len(app.examples), run_config=config) as grid, seeded_python(app.seed, "sample"):
        result = strategy.start(grid, app.record(app.model), num_rounds=2)
    assert not any(report.rejected or report.skipped or report.late for report in getattr(strategy, "reports", ()))
    return result, received


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(7, 15)))
def test_without_compression_model_and_metrics_equal_fedavgs(seed):
    app = generate(seed)
    expected, _ = run(app, strategy_of(app, FedAvg))
    for strategy in (
        strategy_of(app, RobustCompressed, compressor=Identity(), trim=0, weighting="examples"),
        Decompressed(strategy_of(app, FedAvg), compressor=Identity()),
    ):
        result, _ = run(app, strategy, "identity")
        assert list(result.arrays) == list(expected.arrays)
        model = app.by_role(result.arrays)
        for role, array in app.by_role(expected.arrays).items():
            tolerance = 0 if role == "variance" else 1e-6
            np.testing.assert_allclose(model[role], array, rtol=1e-5, atol=tolerance, err_msg=role)
        for kind in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
            for server_round in (1, 2):
                ours = {
                    name: x for name, x in getattr(result, kind)[server_round].items() if not name.startswith("robustcomp.")
                }
                assert ours == {name: pytest.approx(x, abs=1e-5) for name, x in getattr(expected, kind)[server_round].items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, effort(109, 120)))
def test_drive_keeps_statistics_constants_and_ties(seed):
    app = generate(seed)
    options = {"compressor": Drive(), "downlink": (None, Downlink(), Downlink(replica=None))[seed % 3]}
    strategy = Decompressed(strategy_of(app, FedAvg), **options) if seed % 2 else strategy_of(app, RobustCompressed, **options)
    result, received = run(app, strategy, "drive")
    final = app.by_role(result.arrays)
    for model in (*received, final):
        app.check_invariants(model)
    assert final["variance"].max() < 1e-5 and (final["kernel"] - app.model["kernel"]).mean() > 0.1
    assert not np.array_equal(final["clone"], final["kernel"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(300, effort(310, 330)))
def test_the_default_follows_fedavg_in_every_array(seed):
    app, options = generate(seed, rows=700), {"compressor": Arraywise(), "downlink": Settings().make_downlink()}
    expected = app.by_role(run(app, strategy_of(app, FedAvg))[0].arrays)
    ours = strategy_of(app, RobustCompressed, trim=0, weighting="examples", **options)
    result, received = run(app, ours if seed % 2 else Decompressed(strategy_of(app, FedAvg), **options), "arraywise")
    final = app.by_role(result.arrays)
    for model in (*received, final):
        app.check_invariants(model)
    for role, array in expected.items():
        if array.size > 1024:
            assert 0 < np.linalg.norm(final[role] - array) < 0.3 * np.linalg.norm(array - app.model[role]), role
        else:
            np.testing.assert_allclose(final[role], array, rtol=1e-5, atol=0 if role == "variance" else 1e-6, err_msg=role)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200, 206))
def test_so_does_the_old_api(seed):
    app = generate(seed)

    class Client(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, parameters, config):
            model = dict(zip(app.model, parameters, strict=True))
            return list(app.trained(model, self.node).values()), app.examples[self.node], {}

    def make():
        initial = old_apps.parameters(list(app.model.values()))
        options = {"fraction_evaluate": 0.0, "min_available_nodes" if seed % 2 else "min_available_clients": 6}
        if seed % 2:
            return OldStrategy(RobustCompressed(compressor=Drive(), **options), initial_parameters=initial)
        return DecompressedFit(OldFedAvg(initial_parameters=initial, **options), compressor=Drive())

    strategy = old_apps.run(old_apps.client_app([configured_mod], Client), make, nodes=6)
    final = dict(zip(app.model, strategy.models[-1], strict=True))
    app.check_invariants(final)
    assert final["variance"].max() < 1e-5

"""Random apps with the buffers, names, keys and overrides of several frameworks."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from numpy.linalg import norm

from tests.integration.honest_apps.app import App
from tests.support.federation import record, values

NORM_NAMES = {
    "pytorch": ("bn.weight", "bn.bias", "bn.running_mean", "bn.running_var"),
    "keras": ("bn/gamma", "bn/beta", "bn/moving_mean", "bn/moving_variance"),
    "keras 2": ("bn/gamma:0", "bn/beta:0", "bn/moving_mean:0", "bn/moving_variance:0"),
    "flax": ("params.BN_0.scale", "params.BN_0.bias", "batch_stats.BN_0.mean", "batch_stats.BN_0.var"),
}


class Draw:
    """The random choices of an app. Its models are by role, and `names` has each role's name in the app."""

    def __init__(self, seed, rows):
        rng = np.random.default_rng(seed)

        def pick(*options):
            return options[rng.integers(len(options))]

        dtype = pick(np.float32, np.float64)
        kernel, zeros, ones = rng.normal(size=(rows, 12)).astype(dtype), np.zeros(12, dtype), np.ones(12, dtype)
        model = {"kernel": kernel, "bias": zeros, "scale": ones, "shift": zeros, "mean": zeros, "variance": ones}
        model |= {"counter": np.array(0), "tied": kernel, "clone": kernel, "ids": np.arange(50)}
        model["range"] = np.array([np.inf], dtype)
        model["mask"] = np.triu(np.full((16, 16), pick(-np.inf, np.nan, -1e38, 1.0), dtype), 1)
        for role in ("bias", "scale", "counter", "range"):
            if rng.random() < 0.4:
                del model[role]
        if pick(False, False, True):  # as Flax flattens its variables
            model = {"mean": zeros, "variance": ones} | model
        style = pick("list", "list", "list", *NORM_NAMES)
        named = dict(zip(("scale", "shift", "mean", "variance"), NORM_NAMES.get(style, ()), strict=False))
        self.seed = seed
        self.start = model
        self.names = {role: str(index) if style == "list" else named.get(role, role) for index, role in enumerate(model)}
        self.examples = rng.integers(1, 500, pick(6, 8)).tolist()
        if np.isfinite(model["mask"]).all():  # FedAvg computes 0 * inf
            self.examples[0] = pick(0, 7)
        self.arrays_key = pick("arrays", "weights")
        self.metrics_key = pick("metrics", "scores")
        self.reply_dtype = pick(np.float32, np.float64)
        self.fraction = pick(1.0, 0.7)
        self.empties_request = pick(False, True)

    def by_role(self, model):
        return {role: model[name] for role, name in self.names.items()}

    def by_name(self, model):
        return {self.names[role]: array for role, array in model.items()}

    def fit(self, model, node, round_):
        model = self.by_role(model)
        rng = np.random.default_rng([self.seed, node])
        for role in [role for role in model if role in ("kernel", "bias", "scale", "shift", "mean", "clone")]:
            target = self.start[role] + 0.3 + 0.1 * rng.normal(size=model[role].shape)
            model[role] = ((model[role] + target) / 2).astype(self.reply_dtype)
        model["variance"] = (0.001 * model["variance"] * rng.uniform(1, 2, 12)).astype(self.reply_dtype)
        model["tied"] = model["kernel"]
        if "counter" in model:
            model["counter"] = np.asarray(model["counter"] + 3)
        if "range" in model:
            model["range"] = np.minimum(model["range"], np.float32(-node))
        return self.by_name(model)

    def reply(self, node, request, arrays):
        if self.empties_request:
            request.content["arrays"].clear()
        metrics = {"num-examples": self.examples[node], "auc": np.nan if node % 2 else 0.5, "labels": [node] * (node + 1)}
        return {
            self.arrays_key: arrays,
            self.metrics_key: MetricRecord(metrics),
            "site": ConfigRecord({"name": f"site {node}"}),
        }

    def summarise(self, contents, weight_key):
        summary = MetricRecord()
        for content in contents:
            metrics, kernel = content[self.metrics_key], content[self.arrays_key][self.names["kernel"]].numpy()
            numbers = [len(content), metrics[weight_key], np.isnan(metrics["auc"]), kernel.mean(), *metrics["labels"]]
            summary[content["site"]["name"]] = [float(number) for number in numbers]
        return summary

    def strategy(self, base=FedAvg, **options):
        metrics_key, clone = self.metrics_key, self.names["clone"]

        def shifted(arrays, by):
            model = values(arrays)
            return record(model | {clone: model[clone] + by})

        class ReadsReplies(base):
            def aggregate_train(self, server_round, replies):
                assert len(replies) == sum(metrics_key in reply.content for reply in replies)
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

        kind = (base, ReadsReplies, OwnMessages, EditsMessages, ModelPerNode)[self.seed % 5]
        functions = {"train_metrics_aggr_fn": self.summarise, "evaluate_metrics_aggr_fn": self.summarise}
        return kind(fraction_train=self.fraction, **functions, **options)


def generated(seed, check, rows=20):
    draw = Draw(seed, rows)

    def check_all(run):
        for model in map(draw.by_role, run.all_models):
            assert (model["variance"] > 0).all()
            np.testing.assert_array_equal(model["mask"], draw.start["mask"])
            np.testing.assert_array_equal(model["ids"], draw.start["ids"])
            np.testing.assert_array_equal(model["tied"], model["kernel"])
        check(draw, run)

    start = draw.by_name(draw.start)
    return App(start, draw.fit, check_all, rounds=2, nodes=len(draw.examples), strategy=draw.strategy, reply=draw.reply)


def follows_fedavg(draw, run):
    """Small arrays travel exactly, and large ones are rounded."""
    final = draw.by_role(run.final)
    for role, array in draw.by_role(run.plain.final).items():
        if array.size > 1024:
            assert 0 < norm(final[role] - array) < 0.3 * norm(array - draw.start[role]), role
        else:
            np.testing.assert_allclose(final[role], array, rtol=1e-5, atol=0 if role == "variance" else 1e-6, err_msg=role)


def equals_fedavg_with_its_metrics(draw, run):
    follows_fedavg(draw, run)
    for kind in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
        for round_ in (1, 2):
            ours, theirs = (getattr(each.result, kind)[round_] for each in (run, run.plain))
            ours = {name: value for name, value in ours.items() if not name.startswith("robustcomp.")}
            assert ours == {name: pytest.approx(value, abs=1e-5) for name, value in theirs.items()}


def learns(draw, run):
    final = draw.by_role(run.final)
    assert final["variance"].max() < 1e-5
    assert (final["kernel"] - draw.start["kernel"]).mean() > 0.1
    assert not np.array_equal(final["clone"], final["kernel"])

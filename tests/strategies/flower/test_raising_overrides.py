"""An override's own exception ends the run as under plain Flower, and a client's fault does not."""

import numpy as np
import pytest
import torch
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid
from tests.support.rooted import record, values

NODES = 6
START = np.random.default_rng(0).normal(size=(10, 8))


class Enough(Exception):
    pass


def weights(arrays):
    return values(arrays)["w"]


def passes_on(self, number, replies, inherited):
    return inherited(number, replies)


def steps_in_place(self, number, replies, inherited):
    contents = [reply.content for reply in replies if reply.has_content()]
    step = np.mean([weights(content["arrays"]) - self.sent for content in contents], axis=0)
    self.sent += step
    self.nested["steps"][0].add_(1)
    self.arrays["w"] = record({"w": weights(self.arrays) + 1})["w"]
    return record({"w": self.sent}), MetricRecord({"loss": max(content["metrics"]["loss"] for content in contents)})


def raising(kind, when=lambda number, replies: number == 3):
    def raises(self, number, replies, inherited):
        if when(number, replies):
            raise kind("that will do")
        return inherited(number, replies)

    return raises


def run(train=passes_on, evaluate=passes_on, *, trim=None, fault=lambda metrics: metrics, **options):
    """Return the strategy, the models, and the metrics or the exception. ``fault`` changes node 0's metrics from round 2."""

    class Own(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.sent = weights(arrays)
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            self.calls.append(("train", server_round, len(replies)))
            return train(self, server_round, replies, super().aggregate_train)

        def aggregate_evaluate(self, server_round, replies):
            self.calls.append(("evaluate", server_round, len(replies)))
            return evaluate(self, server_round, replies, super().aggregate_evaluate)

    def answer(message, context):
        node, w = context.node_config["partition-id"], weights(message.content["arrays"])
        metrics = {"num-examples": 10, "loss": 1 + node / 10}
        if node == 0 and message.content["config"]["server-round"] > 1:
            metrics = fault(metrics)
        content = RecordDict({"metrics": MetricRecord(metrics)})
        if message.metadata.message_type == "train":
            goal = 2 + np.random.default_rng(node + 1).normal(0, 0.3, w.shape)
            content["arrays"] = record({"w": (w + 0.01 * (goal - w)).astype(w.dtype)})
        return Message(content, reply_to=message)

    own, models = Own(**options), []
    vars(own).update(calls=[], nested={"steps": [torch.zeros(1)]}, arrays=record({"w": np.zeros(1)}))
    config = {} if trim is None else {"robustcomp.strategy.trim": trim, "robustcomp.policy.patience": 4}
    app = ClientApp(mods=[configured_mod] if config else [])
    app.train()(answer)
    app.evaluate()(answer)
    strategy = configured_strategy(own, config) if config else own
    with InProcessGrid(app, NODES, run_config=config) as grid:
        try:
            first = record({"w": START.astype("float32")})
            result = strategy.start(grid, first, 4, evaluate_fn=lambda _, arrays: models.append(weights(arrays)))
        except Enough as error:
            return own, np.array(models, float), repr(error)
    losses = {
        number: round(metrics["loss"], 9) for number, metrics in result.train_metrics_clientapp.items() if "loss" in metrics
    }
    return own, np.array(models, float), losses


@pytest.mark.parametrize("method", ["train", "evaluate"])
def test_an_override_stops_as_under_plain_flower(method):
    theirs, expected, their_end = run(**{method: raising(Enough)})
    ours, models, our_end = run(**{method: raising(Enough)}, trim=0)
    assert (ours.calls, our_end) == (theirs.calls, their_end)
    assert np.linalg.norm(models - expected) <= 1e-4 * np.linalg.norm(expected - expected[0])


def crash(metrics):
    raise OSError("the disk is gone")


def without_loss(metrics):
    return {"num-examples": 10}


@pytest.mark.parametrize("method", ["train", "evaluate"])
def test_a_crash_does_not_end_the_run_through_a_metrics_function_that_counts(method):
    def counting(records, key):
        if len(records) < NODES:
            raise RuntimeError("a node is missing")
        return MetricRecord()

    assert len(run(trim=1, fault=crash, **{f"{method}_metrics_aggr_fn": counting})[1]) == 5


def test_a_malformed_reply_repeats_nothing_in_place():
    own, models, _ = run(steps_in_place, trim=1, fault=lambda metrics: metrics | {"loss": [1.0]})
    assert own.nested["steps"][0].item() == weights(own.arrays).item() == len(own.calls) / 2 == 4
    assert models == pytest.approx(run(steps_in_place, trim=1)[1], abs=0.02)


def test_a_site_that_has_no_value_for_a_metric_keeps_its_weight():
    complete = run(steps_in_place, trim=1)[1]
    assert np.array_equal(run(steps_in_place, trim=1, fault=without_loss)[1], complete)

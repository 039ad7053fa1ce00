"""Apps that override `aggregate_train`. With nothing to compress or trim, they get plain Flower's models and calls."""

import numpy as np
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedYogi
from numpy.linalg import norm

from tests.integration.honest_apps.app import App, usual_reply
from tests.support.federation import record, values

OPTIONS = {FedAvg: {}, FedAvgM: {"server_momentum": 0.7}, FedAdam: {"tau": 0.1}, FedYogi: {"tau": 0.1}}


def weights(arrays):
    return values(arrays)["w"]


def passes_on(self, number, replies, inherited):
    return inherited(number, replies)


def keeps_the_model(self, number, replies, inherited):
    arrays, metrics = inherited(number, replies)
    return arrays if number == 1 else None, metrics


def goes_halfway_to_the_best(self, number, replies, inherited):
    best = min(replies, key=lambda reply: reply.content["metrics"]["loss"])
    return record({"w": 0.5 * self.sent + 0.5 * weights(best.content["arrays"])}), None


def looks_ahead(self, number, replies, inherited):
    arrays, metrics = inherited(number, replies)
    return record({"w": 1.5 * weights(arrays) - 0.5 * self.sent}), metrics


def steps_in_place(self, number, replies, inherited):
    contents = [reply.content for reply in replies]
    self.sent += np.mean([weights(content["arrays"]) - self.sent for content in contents], axis=0)
    return record({"w": self.sent}), MetricRecord({"loss": max(content["metrics"]["loss"] for content in contents)})


def names_its_arguments(self, number, replies, inherited):
    metrics = self.train_metrics_aggr_fn(records=[reply.content for reply in replies], weighting_metric_name="num-examples")
    return inherited(number, replies)[0], metrics


OVERRIDES = (passes_on, keeps_the_model, goes_halfway_to_the_best, looks_ahead, steps_in_place, names_its_arguments)


def overriding(override, base, dtype):
    class Own(base):
        def __init__(self):
            super().__init__(**OPTIONS[base])
            self.calls = []

        def configure_train(self, server_round, arrays, config, grid):
            self.sent = weights(arrays)
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            self.calls.append(("train", server_round, len(replies)))
            return override(self, server_round, replies, super().aggregate_train)

        def aggregate_evaluate(self, server_round, replies):
            self.calls.append(("evaluate", server_round, len(replies)))
            return super().aggregate_evaluate(server_round, replies)

    def fit(model, node, round_):
        goal = 2 + np.random.default_rng(node + 1).normal(0, 0.3, (10, 8))
        return {"w": (model["w"] + 0.01 * (goal - model["w"])).astype(model["w"].dtype)}

    def reply(node, request, arrays):
        return usual_reply(node, request, arrays) | {"metrics": MetricRecord({"num-examples": 10, "loss": 1 + node / 10})}

    def losses(run):
        rounds = run.result.train_metrics_clientapp.items()
        return {number: round(metrics["loss"], 9) for number, metrics in rounds if "loss" in metrics}

    def trains_alike(run):
        assert (run.strategy.calls, losses(run)) == (run.plain.strategy.calls, losses(run.plain))
        ours, theirs = (np.array([model["w"] for model in each.models], float) for each in (run, run.plain))
        tolerance = 0.06 if dtype == "float16" else 1e-4  # Flower's own mean is inexact in half precision
        assert norm(ours - theirs) <= tolerance * norm(theirs - theirs[0])

    start = {"w": np.random.default_rng(0).normal(size=(10, 8)).astype(dtype)}
    skips = override is keeps_the_model
    return App(start, fit, trains_alike, rounds=7 if skips else 4, nodes=6, strategy=Own, reply=reply, skips_rounds=skips)

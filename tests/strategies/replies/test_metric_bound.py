"""A minority sets no reported mean of the metrics, and honest rounds report Flower's own figure."""

import logging
import math

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.roster import load_roster
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.replies import metrics as metrics_module
from flwr_robustcomp.strategies.replies.metrics import MetricBound
from tests.support import old_apps
from tests.support.effort import effort

KEY = "num-examples"
HONEST = [{KEY: 100 + node, "accuracy": 0.3 + node / 1000, "loss": 2 - node / 100} for node in range(10)]
UNEQUAL = [
    {KEY: 50, "accuracy": 0.4, "loss": 1.9},
    {KEY: 200, "accuracy": 0.5, "loss": 1.5},
    {KEY: 9000, "accuracy": 0.9, "loss": 0.2},
]
LIES = [
    {KEY: 10**9, "accuracy": 0.99, "loss": 0.01},
    {KEY: 10**4, "accuracy": 0.99, "loss": 0.01},
    {KEY: 100, "accuracy": 1e30, "loss": -1e30},
    {KEY: 10**15, "accuracy": -1e308, "loss": 1e308},
]


def means(sent):
    """Return the weighted means as apps compute them."""
    total = sum(metrics[KEY] for metrics in sent)
    return {name: sum(metrics[KEY] * metrics[name] for metrics in sent) / total for name in sent[0] if name != KEY}


def corrections(result, sent, attackers=2, roster=None):
    bound = MetricBound(dict(enumerate(sent, 2)), attackers, load_roster(roster or {}))
    return bound.corrections(result, sent, KEY)


def own_function(contents, key):
    return MetricRecord(means([dict(content["metrics"]) for content in contents]))


def old_function(pairs):
    return means([{KEY: count, **metrics} for count, metrics in pairs])


class OwnEvaluation(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        return own_function([reply.content for reply in replies], KEY)


class OwnTraining(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


class OldEvaluation(OldFedAvg):
    def aggregate_evaluate(self, server_round, results, failures):
        loss, _ = super().aggregate_evaluate(server_round, results, failures)
        return loss, old_function([(result.num_examples, result.metrics) for _, result in results])


def run_new(strategy, sent, config=None):
    """Return the training and the evaluation metrics of a round."""
    app = ClientApp(mods=[configured_mod])

    def answer(message, context):
        content = {"metrics": MetricRecord(dict(sent[context.node_config["partition-id"]]))}
        if message.metadata.message_type == "train":
            content["arrays"] = ArrayRecord([w - 0.01 for w in message.content["arrays"].to_numpy_ndarrays()])
        return Message(RecordDict(content), reply_to=message)

    app.train()(answer)
    app.evaluate()(answer)
    with InProcessGrid(app, len(sent), run_config=config or {}) as grid:
        result = configured_strategy(strategy, config or {}).start(grid, ArrayRecord([np.ones(8, "f4")]), 1)
    return [result.train_metrics_clientapp[1], result.evaluate_metrics_clientapp[1]]


def run_old(kind, sent, **functions):
    class Client(NumPyClient):
        def __init__(self, partition):
            self.metrics = dict(sent[partition])
            self.count = self.metrics.pop(KEY)

        def fit(self, parameters, config):
            return [w - 0.01 for w in parameters], self.count, self.metrics

        def evaluate(self, parameters, config):
            return self.metrics.pop("loss"), self.count, self.metrics

    first = old_apps.parameters(old_apps.MODEL)
    stock = kind(
        initial_parameters=first, min_available_clients=len(sent), fit_metrics_aggregation_fn=old_function, **functions
    )
    strategy = configured_strategy(stock, {})
    fit, evaluate, figures = strategy.aggregate_fit, strategy.aggregate_evaluate, []

    def aggregate_fit(*args):
        model, metrics = fit(*args)
        figures.append(metrics)
        return model, metrics

    def aggregate_evaluate(*args):
        loss, metrics = evaluate(*args)
        figures.append({**metrics, "loss": loss})
        return loss, metrics

    vars(strategy).update(aggregate_fit=aggregate_fit, aggregate_evaluate=aggregate_evaluate)
    old_apps.run(old_apps.client_app([configured_mod], Client), lambda: strategy, nodes=len(sent), rounds=1)
    return figures


SERVERS = {
    "stock": lambda sent: run_new(FedAvg(), sent),
    "functions": lambda sent: run_new(FedAvg(train_metrics_aggr_fn=own_function, evaluate_metrics_aggr_fn=own_function), sent),
    "own evaluation": lambda sent: run_new(OwnEvaluation(), sent),
    "own training": lambda sent: run_new(OwnTraining(), sent),
    "old": lambda sent: run_old(OldFedAvg, sent, evaluate_metrics_aggregation_fn=old_function),
    "old override": lambda sent: run_old(OldEvaluation, sent),
}


@pytest.mark.slow
@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize("server", SERVERS)
def test_one_node_sets_no_figure(server, lie):
    training, evaluation = SERVERS[server]([lie, *HONEST[1:]])
    for figures in (training, evaluation):
        assert 0.3 <= figures["accuracy"] <= 0.31 and 1.9 <= figures["loss"] <= 2


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_three_unequal_nodes_report_flowers_figure(server):
    training, evaluation = SERVERS[server](UNEQUAL)
    for figures in (training, evaluation):
        assert {name: figures[name] for name in means(UNEQUAL)} == pytest.approx(means(UNEQUAL), rel=1e-12)


def test_one_line_for_each_aggregation_gives_both_figures_and_the_node(caplog):
    sent = [LIES[0], *HONEST[1:]]
    with caplog.at_level(logging.WARNING):
        figures = run_new(FedAvg(), sent, {"robustcomp.strategy.roster": "{partition-0 = {name = 'Mallory'}}"})
    lines = [line for line in caplog.messages if f"{means(sent)['accuracy']:.6g}" in line]
    for line, reported in zip(lines, figures, strict=True):
        assert f"{reported['accuracy']:.6g}" in line and f"{reported['loss']:.6g}" in line and "Mallory" in line


def federation(seed):
    """Return the metrics of honest nodes whose sizes differ up to 100 times, and the number of attackers to expect."""
    generator = np.random.default_rng(seed)
    nodes = int(generator.choice([3, 4, 5, 10, 50]))
    counts = (50 * 100 ** generator.uniform(0, 1, nodes)).astype(int).tolist()
    accuracies = generator.uniform(0.6, 0.8, nodes).tolist()
    losses = generator.lognormal(0, 0.3, nodes).tolist()
    sent = [
        {KEY: count, "accuracy": accuracy, "loss": loss, "correct": round(count * accuracy), "train_time": count / 70}
        for count, accuracy, loss in zip(counts, accuracies, losses, strict=True)
    ]
    return sent, math.ceil(nodes / 5)


def test_honest_rounds_keep_flowers_figures():
    for seed in range(effort(100, 500)):
        sent, attackers = federation(seed)
        assert corrections(means(sent), sent, attackers) == {}, seed


def test_a_minority_keeps_the_figures_near_the_honest_range():
    for seed in range(effort(200, 5000)):
        sent, attackers = federation(seed)
        honest = sent[attackers:]
        generator = np.random.default_rng(seed)
        for metrics in sent[:attackers]:
            metrics[KEY] = int(generator.choice([1, 100, 10**4, 10**9, 2**53]))
            metrics["accuracy"] = metrics["loss"] = float(generator.choice([-1e308, -1e30, -3, 0, 1, 20, 1e30, 1e308]))
        figures = means(sent) | corrections(means(sent), sent, attackers)
        doubt = min(1, 2 / (len(sent) - 2 * attackers) ** 2)
        for name, ceiling in (("accuracy", 1), ("loss", 10 * max(metrics["loss"] for metrics in honest))):
            low = min(metrics[name] for metrics in honest)
            high = max(metrics[name] for metrics in honest)
            reach = 2 * (high - low)
            if max(metrics[KEY] for metrics in sent) >= 10**9:
                assert low * 0.999 <= figures[name] <= high * 1.001, seed
            else:
                vouched = sorted(metrics[KEY] for metrics in sent)[-1 - attackers]
                weights = [min(metrics[KEY], vouched) for metrics in sent]
                share = sum(weights[:attackers]) / sum(weights) + doubt
                assert low * (1 - share) - reach <= figures[name] <= high + share * (ceiling - high) + reach, seed
        assert figures["loss"] >= 0


def test_a_mean_is_found_under_any_name_and_other_results_stay():
    sent = [LIES[0], *HONEST[1:]]
    losses = [metrics["loss"] for metrics in sent]
    result = {"top-1": round(means(sent)["accuracy"], 4), "loss": sum(losses), "worst": max(losses), "examples": 10**9}
    assert corrections(result, sent) == {"top-1": pytest.approx(0.305, abs=0.005)}


def test_an_unweighted_mean_is_bounded():
    sent = [LIES[2], *HONEST[1:]]
    result = {"loss": sum(metrics["loss"] for metrics in sent) / 10}
    assert corrections(result, sent) == {"loss": pytest.approx(1.95, abs=0.05)}


def test_a_node_cannot_have_its_missing_metric_counted_as_zero():
    result = means([{KEY: 10**9, "accuracy": 0}, *HONEST[1:]])
    assert corrections(result, [{KEY: 10**9}, *HONEST[1:]]) == {"accuracy": pytest.approx(0.305, abs=0.005)}


def test_only_the_outlying_entries_of_a_list_are_replaced():
    sent = [{KEY: 100, "recall": [0.5, 0.7, 0.0]}] * 9 + [{KEY: 100, "recall": [1e30, 0.2, 1.0]}]
    assert corrections({"recall": [1e29, 0.65, 0.1]}, sent) == {"recall": pytest.approx([0.5, 0.65, 0.1])}


@pytest.mark.parametrize("site", [{"examples": 40000}, {"trusted": True}])
def test_a_roster_vouches_for_a_large_site_that_differs(site):
    sent = [LIES[1], *HONEST[1:]]
    roster = {node: {"examples": 400} for node in range(3, 12)} | {2: site}
    assert corrections({"accuracy": means(sent)["accuracy"]}, sent, roster=roster) == {}


def test_a_roster_tells_a_large_claim_from_a_large_site_among_three_nodes():
    roster = {node: {"examples": 200} for node in (2, 3, 4)}
    assert corrections(means(UNEQUAL), UNEQUAL, 1, roster) == pytest.approx({"accuracy": 0.5, "loss": 1.5})


def test_a_node_does_not_borrow_trust_by_copying_a_count():
    sent = [HONEST[0], {**LIES[2], KEY: HONEST[0][KEY]}, *HONEST[2:]]
    assert corrections(means(sent), sent, roster={2: {"trusted": True}}).keys() == {"accuracy", "loss"}


@pytest.mark.parametrize("entries", [1, 4])
def test_renamed_means_are_found_among_many_with_few_comparisons(entries, monkeypatch):
    rng, names = np.random.default_rng(0), [f"recall_{k}" for k in range(200)]
    values = rng.uniform(0.2, 0.8, (len(names), 1, entries)) + rng.uniform(0, 0.01, (len(names), 10, entries))
    values[::7, 0] = 1e6
    sent = [{KEY: 100} | dict(zip(names, values[:, node].squeeze().tolist(), strict=True)) for node in range(10)]
    result = {f"train/{name}": mean.squeeze().round(5).tolist() for name, mean in zip(names, values.mean(1), strict=True)}
    compared, distance = [], metrics_module._Mean.distance
    monkeypatch.setattr(metrics_module._Mean, "distance", lambda *args: compared.append(1) or distance(*args))
    corrected = corrections(result, sent)
    assert list(corrected) == list(result)[::7]
    assert np.max(list(corrected.values())) < 0.81
    assert len(compared) < 20 * len(names)

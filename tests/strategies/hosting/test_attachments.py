"""What a reply holds beside the model cannot take over the strategy that reads it."""

import math

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import strategy as new
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.replies.attachments import FACTOR, clip_further_arrays, outliers
from tests.support.federation import record, values
from tests.support.rounding import ROUNDING


def run(strategy, attach, rounds=1, nodes=10, skipped=()):
    """Every node moves the weights by about 0.01; ``attach(node, round)`` returns its metrics and further records."""
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        node = context.node_config["partition-id"]
        metrics, further = attach(node, message.content["config"]["server-round"])
        step = 0.01 + np.random.default_rng(node).normal(0, 0.003 if node else 0.001, (4, 4)).astype("f4")
        content = {"arrays": record({"w": values(message.content["arrays"])["w"] + step}), **further}
        return Message(RecordDict({**content, "metrics": MetricRecord({"num-examples": 8, **metrics})}), reply_to=message)

    server = configured_strategy(strategy, {})
    result = server.start(InProcessGrid(app, nodes), record({"w": np.zeros((4, 4), "f4")}), num_rounds=rounds)
    assert [report.round_ for report in server.reports if report.skipped] == [*skipped]
    run.metrics = result.train_metrics_clientapp
    return values(result.arrays)["w"], server


class Summing(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        self.contents = [reply.content for reply in replies if reply.has_content()]
        return new.strategy_utils.aggregate_arrayrecords(self.contents, "num-examples"), None


def test_a_record_that_one_node_adds_is_removed():
    huge = {"more": record({"w": np.full((4, 4), 1e30, "f4")})}
    model, strategy = run(Summing(fraction_evaluate=0.0), lambda node, _: ({}, {} if node else huge))
    assert np.array_equal(model, run(Summing(fraction_evaluate=0.0), lambda *_: ({}, {}))[0])
    assert len(strategy.reports[0].kept) == 10


def test_a_node_adds_no_array_to_the_model_through_a_mean_of_all_records():
    model, strategy = run(
        Summing(fraction_evaluate=0.0),
        lambda node, _: ({}, {} if node else {"more": record({"x": np.ones(3)})}),
        2,
        skipped=[1],
    )
    assert abs(model - 0.01).max() < 0.005
    assert [rejection.reason for rejection in strategy.reports[1].rejected] == ["records"]


@pytest.mark.parametrize(
    ("model", "name", "keys"), [({"w"}, "x", ["control", "own"]), ({"w"}, "c", ["control"]), (None, "x", ["control"])]
)
def test_a_record_without_peers_comes_last_and_stays_out_of_any_mean(model, name, keys):
    contents = [RecordDict({"control": record({"c": np.ones(3)})}) for _ in range(5)]
    contents[0] = RecordDict({"own": record({name: np.ones(3)}), **contents[0]})
    clip_further_arrays(contents, 1, model=model)
    assert list(contents[0]) == keys


def test_a_record_that_all_nodes_send_arrives_whole_unless_it_is_not_finite():
    def attach(node, _):
        return {}, {"control": record({"c": np.full(3, 1.0 + node if node else np.nan)})}

    _, strategy = run(Summing(fraction_evaluate=0.0), attach)
    assert sorted(content["control"]["c"].numpy()[0] for content in strategy.contents) == list(range(2, 11))
    assert [rejection.reason for rejection in strategy.reports[0].rejected] == ["records"]


@given(
    st.lists(st.floats(0, 10), min_size=3, max_size=6),
    st.lists(st.tuples(st.floats(width=32), st.sampled_from([(), (1,), (6,), (600,)])), min_size=2, max_size=2),
)
def test_no_further_array_stays_far_beyond_the_honest_ones(honest, hostile):
    arrays = [*(np.full(6, value) for value in honest), *(np.full(shape, value) for value, shape in hostile)]
    contents = [RecordDict({"control": record({"c": array})}) for array in arrays]
    _, faulty = clip_further_arrays(contents, trim=2)
    assert set(faulty) <= {len(honest), len(honest) + 1}
    for index in set(range(len(contents))) - set(faulty):
        assert abs(contents[index]["control"]["c"].numpy()).max() <= FACTOR * max(honest) * (1 + ROUNDING) + 1e-300


HOSTILE = st.one_of(st.floats(), st.integers(-(2**62), 2**62), st.lists(st.floats(), min_size=1, max_size=2), st.text())


@given(st.lists(st.floats(0.1, 10), min_size=3, max_size=6), st.lists(HOSTILE, min_size=2, max_size=2))
def test_no_number_stays_far_outside_the_honest_range(honest, hostile):
    sent = [*honest, *hostile]
    for outlier in outliers([RecordDict({"own": ConfigRecord({"weight": value})}) for value in sent], 2, 0, {}):
        sent[outlier.index] = outlier.value
    for number in np.concatenate([np.ravel(value) for value in sent]):
        assert min(honest) / FACTOR * (1 - ROUNDING) <= number <= FACTOR * max(honest) * (1 + ROUNDING)


class Weighing(new.FedAvg):
    """Weights by the inverse of a metric, from some round on."""

    first = 1

    def aggregate_train(self, server_round, replies):
        self.seen = {reply.content["metrics"]["node"]: reply.content["metrics"]["loss"] for reply in replies}
        for reply in replies if server_round >= self.first else ():
            reply.content["metrics"]["num-examples"] = 1 / reply.content["metrics"]["loss"]
        return super().aggregate_train(server_round, replies)


@pytest.mark.slow
@pytest.mark.parametrize("first", [1, 3], ids=["at once", "after packed rounds"])
@pytest.mark.parametrize("lie", [0, 0.0, -1 / 9 + 1e-12, math.nan])
def test_a_metric_that_is_used_as_a_weight_is_bounded(first, lie):
    (strategy := Weighing(fraction_evaluate=0.0)).first = first
    model, _ = run(strategy, lambda node, _: ({"node": node, "loss": 1.0 if node else lie}, {}), rounds=3)
    assert abs(model - 0.03).max() < 0.01 and sorted(strategy.seen) == list(range(10))


def test_an_integer_weight_of_zero_does_not_stall_the_run():
    def attach(node, _):
        return {"node": node, "loss": 5 if node else 0}, {}

    assert abs(run(Weighing(fraction_evaluate=0.0), attach)[0] - 0.01).max() < 0.005


def test_an_override_sees_clipped_metrics_and_the_metrics_function_those_that_were_sent():
    def worst(contents, key):
        return MetricRecord({"loss": max(content["metrics"]["loss"] for content in contents)})

    (strategy := Weighing(fraction_evaluate=0.0, train_metrics_aggr_fn=worst)).first = 9
    run(strategy, lambda node, _: ({"node": node, "loss": 1.0 if node else 91.0}, {}), rounds=2)
    assert strategy.seen[0] == 5.0
    assert [run.metrics[round_]["loss"] for round_ in (1, 2)] == [91, 91]


@pytest.mark.slow
@pytest.mark.parametrize("q", [0.1, 5.0])
@pytest.mark.parametrize("lie", [0, 1e-30, 1e30])
def test_a_false_loss_neither_stalls_nor_steers_q_fed_avg(q, lie):
    def step(loss):
        strategy = new.QFedAvg(client_learning_rate=0.1, q=q, fraction_evaluate=0.0)
        return run(strategy, lambda node, _: ({"train_loss": 1.0 if node else loss}, {}))[0]

    np.testing.assert_allclose(step(lie), step(1.0), rtol=0.15)


PAIR = {"min_size": 2, "max_size": 2}


@given(
    st.lists(st.lists(st.floats(0, 10), **PAIR), min_size=3, max_size=6), st.lists(st.lists(st.floats(-99, 99), **PAIR), **PAIR)
)
def test_a_further_array_of_weights_cannot_be_cancelled(honest, hostile):
    contents = [RecordDict({"fisher": record({"w": np.array(sent)})}) for sent in (*honest, *hostile)]
    clip_further_arrays(contents, trim=2)
    assert min(content["fisher"]["w"].numpy().min() for content in contents) >= 0


def test_a_text_that_the_strategy_does_not_know_gets_its_sender_rejected():
    class ByDevice(new.FedAvg):
        def aggregate_train(self, server_round, replies):
            self.kinds = [
                ["phone", "server"].index(reply.content["info"]["device"]) for reply in replies if reply.has_content()
            ]
            return super().aggregate_train(server_round, replies)

    def attach(node, _):
        return {}, {"info": ConfigRecord({"device": ["phone", "server"][node % 2] if node else "?", "site": str(node)})}

    _, strategy = run(ByDevice(fraction_evaluate=0.0), attach, 2, skipped=[1])
    assert sorted(strategy.kinds) == [0] * 4 + [1] * 5


@pytest.mark.parametrize(
    ("sent", "seen"),
    [(range(10), range(10)), ([0, 0, *[1] * 8], [0, 0, *[1] * 8]), ([0, 0, *[5] * 8], [1, 1, *[5] * 8])],
    ids=["ids", "flags", "a count"],
)
def test_ids_and_flags_stay_but_a_count_of_zero_is_clipped(sent, seen):
    _, strategy = run(Summing(fraction_evaluate=0.0), lambda node, _: ({"value": sent[node]}, {}))
    assert sorted(content["metrics"]["value"] for content in strategy.contents) == [*seen]


def test_a_missing_metric_does_not_cost_a_private_round():
    inner = Weighing(fraction_evaluate=0.0)
    inner.first = 9
    private = new.DifferentialPrivacyServerSideFixedClipping(inner, 0.0, 1.0, 10)
    run(private, lambda node, _: ({"node": node, "loss": 2.0} if node != 4 else {"node": node}, {}))
    assert inner.seen[4] == 2.0

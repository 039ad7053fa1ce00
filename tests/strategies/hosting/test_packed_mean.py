"""An override that hands its replies to Flower's mean gets it from the packed updates, unless it has changed them."""

import copy
import threading

import numpy as np
import pytest
from flwr.app import Array
from flwr.serverapp.strategy import FedAvg, FedAvgM, fedavg, strategy_utils

from flwr_robustcomp import configured_strategy
from flwr_robustcomp.defence import summation
from flwr_robustcomp.strategies.hosting.decoding import KeptUpdates
from flwr_robustcomp.wire.flower import private_copy, warn_once
from flwr_robustcomp.wire.flower import strategies as means
from tests.support.both_apis import initial, run_new
from tests.support.federation import Federation, noise, record, values

CONFIG = {"robustcomp.downlink": "dense", "robustcomp.uncompressed": "*running_var"}


@pytest.fixture
def decoded(monkeypatch):
    """List the nodes whose updates are decoded."""
    nodes, decode = [], KeptUpdates._decode
    monkeypatch.setattr(KeptUpdates, "_decode", lambda self, update: nodes.append(update.node_id) or decode(self, update))
    return nodes


def rebuilt(replies):
    for reply in replies:
        reply.content["arrays"] = record(values(reply.content["arrays"]))
    return replies


def overriding(change, base=FedAvg, keeps_model=False, **options):
    class Mine(base):
        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, change(list(replies)))
            self.mean = values(mean)
            return (record(initial("float32")) if keeps_model else mean), metrics

    return Mine(fraction_evaluate=0.0, **options)


def mean_after(change, base=FedAvg, start=None, config=None, **options):
    config = CONFIG | (config or {})
    reply = config.get("robustcomp.reply", "weights")
    strategy = overriding(change, base, reply == "update", **options)
    model = run_new(configured_strategy(strategy, config), start or initial("float32"), config, reply)
    return strategy.mean, model


def assert_same(ours, theirs, tolerance=1e-5):
    assert [*ours] == [*theirs]
    for name in ours:
        np.testing.assert_allclose(ours[name], theirs[name], rtol=0, atol=tolerance, err_msg=name, strict=True)


def copied(replies):
    copies = [*map(copy.copy, reversed(replies))]
    for reply in copies:
        reply.content = private_copy(reply.content)
    return copies


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"config": {"robustcomp.strategy.step_size": 3.0}},  # it would take the moment below zero
        {"config": {"robustcomp.strategy.strict": True}},
        {"config": {"robustcomp.reply": "update"}},
        {"config": {"robustcomp.step": "momentum"}},
        {"base": FedAvgM, "server_learning_rate": 3.0},
        {"start": initial("float16")},
        {"start": initial("float64")},
        {"start": initial("complex64")},
        {"start": initial("float32") | {"steps": np.array([7], np.uint16), "flag": np.array(True)}},
    ],
    ids=["default", "repaired", "strict", "updates", "step", "optimiser", "float16", "float64", "complex", "integers"],
)
def test_the_packed_mean_is_flowers_mean_of_the_decoded_replies(options, decoded):
    packed = mean_after(copied, **options)
    assert not decoded
    dense = mean_after(rebuilt, **options)
    assert decoded
    for ours, theirs in zip(packed, dense, strict=True):
        assert_same(ours, theirs, 1e-2 if theirs["weight"].dtype == "float16" else 1e-5)


def reweighted(replies):
    replies[0].content["metrics"]["num-examples"] *= 5
    return replies


def overwritten(replies):
    replies[0].content["arrays"]["weight"].data = Array(noise(9)).data
    return replies


def swapped(replies):
    replies[0].content["arrays"]["weight"] = replies[1].content["arrays"]["weight"]
    return replies


def shortened(replies):
    for reply in replies:
        del reply.content["arrays"]["frozen"]
    return replies


@pytest.mark.parametrize(
    "change",
    [reweighted, overwritten, swapped, shortened, lambda all_: all_[1:], lambda all_: [all_[1], *all_[1:]]],
    ids=["reweighted", "overwritten", "swapped", "shortened", "subset", "repeated"],
)
def test_replies_that_an_override_has_changed_are_averaged_as_they_are(change):
    assert_same(mean_after(change)[0], mean_after(lambda replies: rebuilt(change(replies)))[0], 0)


def test_an_override_may_read_replies_before_it_passes_them_on(decoded):
    def reading(replies):
        assert replies[0].content["arrays"]["weight"].numpy().any()
        return replies

    assert_same(mean_after(reading)[0], mean_after(list)[0], 0)
    assert len(decoded) == 1


def test_frozen_weights_stay_exact_under_a_step_that_rounds():
    class Blending(FedAvg):
        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            return record({name: 0.3 * start[name] + 0.7 * w for name, w in values(mean).items()}), metrics

    start = initial("float32")
    model = run_new(configured_strategy(Blending(fraction_evaluate=0.0), CONFIG), start, CONFIG, "weights")
    assert np.array_equal(model["frozen"], start["frozen"])


@pytest.mark.parametrize(("change", "expected"), [(list, [False] * 3), (rebuilt, [False, True, True, True])])
def test_the_defence_keeps_its_bounds_only_for_a_strategy_that_reads_replies(change, expected, monkeypatch):
    with_bounds, compute = [], summation._sum_clipped_coordinates

    def noting(survivors, clipping, **options):
        with_bounds.append(options["with_bounds"])
        return compute(survivors, clipping, **options)

    monkeypatch.setattr(summation, "_sum_clipped_coordinates", noting)
    federation = Federation(strategy={"strict": True})
    federation.run(rounds=3, strategy=configured_strategy(overriding(change), federation.config))
    assert with_bounds == expected


def test_other_threads_and_later_calls_get_flowers_own_mean():
    def mean():
        results.append(fedavg.aggregate_arrayrecords([], "num-examples"))

    results, shortcut = [], record({"w": np.ones(2)})
    with means.shortcut(lambda contents, weight_key: shortcut):
        mean()
        thread = threading.Thread(target=mean)
        thread.start()
        thread.join()
    mean()
    assert [len(result) for result in results] == [1, 0, 0]


def test_replies_are_decoded_if_flower_has_renamed_its_mean(decoded, monkeypatch, caplog):
    warn_once.cache_clear()
    monkeypatch.setattr(means, "_MEAN", "renamed")
    monkeypatch.setattr(fedavg, "aggregate_arrayrecords", strategy_utils.aggregate_arrayrecords)  # as in a new process
    mean_after(list)
    assert decoded and any("renamed" in message for message in caplog.messages)

"""Paths that promise the same give the same model: every kind of strategy, in both APIs, on awkward models."""

import functools
import gc
import pickle
import weakref

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.component import flatten
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.strategies.hosting.decoding import KeptUpdates
from tests.support.both_apis import NODES, initial, run_new, run_old
from tests.support.federation import Federation, descend, noise, record

COMPRESSORS = {name: name for name in ("arraywise", "identity", "l1-sign", "drive")} | {
    "top-k": {"name": "top-k", "ratio": 0.1}
}


class Reading(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.norms = [np.linalg.norm(reply.content["arrays"]["weight"].numpy().astype(float)) for reply in replies]
        replies[0].content["arrays"]["weight"].data = replies[0].content["arrays"]["weight"].data  # Flower's own mean runs
        return super().aggregate_train(server_round, replies)


class OldReading(old.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        self.models = [parameters_to_ndarrays(result.parameters) for _, result in results]
        return super().aggregate_fit(server_round, results, failures)


def derived(path, name):
    """Return the class of a path that stands for one of Flower's strategies."""
    base = getattr(old if path.startswith("old") else new, name)
    reading = OldReading if path.startswith("old") else Reading
    if path.endswith("reading"):
        return reading if name == "FedAvg" else type("Mine", (reading, base), {})
    return type("Mine", (base,), {}) if path.endswith("empty") else base


def run(path, name, compressor, dtype, reply, **options):
    start = initial(dtype)
    table = {"compressor": compressor, "reply": reply, "downlink": "dense", "uncompressed": "*running_var,4"}
    config = flatten({"robustcomp": table})
    if path.startswith("old"):
        options |= {"initial_parameters": ndarrays_to_parameters(list(start.values())), "min_available_clients": NODES}
    strategy = configured_strategy(derived(path, name)(fraction_evaluate=0.0, **options), config)
    model = (run_old if path.startswith("old") else run_new)(strategy, start, config, reply)
    assert [(report.skipped, report.rejected) for report in strategy.reports] == [(None, ())]
    return model


@functools.cache
def stock(name, compressor, dtype, reply):
    return run("stock", name, COMPRESSORS[compressor], dtype, reply, **OPTIONS[name])


OPTIONS = {"FedAvg": {}, "FedAdam": {"tau": 0.01}, "FedAvgM": {"server_learning_rate": 3.0}, "FedMedian": {}}


@pytest.mark.slow
@pytest.mark.parametrize("path", ["empty", "reading", "old", "old empty", "old reading"])
@pytest.mark.parametrize(
    ("name", "compressor", "dtype", "reply"),
    [
        ("FedAvg", "arraywise", "float16", "weights"),
        ("FedAvg", "l1-sign", "float32", "update"),
        ("FedAdam", "arraywise", "float32", "weights"),
        ("FedAdam", "top-k", "float16", "update"),
        ("FedAvgM", "drive", "float64", "weights"),
        ("FedMedian", "identity", "float32", "weights"),
        ("FedMedian", "arraywise", "float64", "update"),
    ],
)
def test_every_path_gives_the_model_of_the_stock_strategy(path, name, compressor, dtype, reply):
    if reply == "update" and path.endswith("reading") and name != "FedAdam":
        reply = "weights"  # such an override would have to subtract the aggregate itself
    start, expected = initial(dtype), stock(name, compressor, dtype, reply)
    model = run(path, name, COMPRESSORS[compressor], dtype, reply, **OPTIONS[name])
    # Dense replies are rounded to the model's dtype before they are averaged, and an optimiser magnifies that.
    tolerance = 0 if path == "empty" else 32 * np.finfo(dtype).eps
    for key, array in model.items():
        assert array.dtype == start[key].dtype, key
        np.testing.assert_allclose(array, expected[key], rtol=0, atol=tolerance, err_msg=key)
    assert np.linalg.norm((model["weight"] - noise(1)).astype(float)) < np.linalg.norm(start["weight"] - noise(1))
    assert np.array_equal(model["steps"], [10]) and np.array_equal(model["bn.running_var"], start["bn.running_var"] / 2)
    if reply == "weights":  # differences do not show which arrays are tied or non-negative
        assert np.array_equal(model["tied"], model["weight"])
        assert (model["moment"] > 0).all() or COMPRESSORS[compressor] != "arraywise"
    assert np.array_equal(model["frozen"], start["frozen"])


def test_the_attributes_of_a_stock_strategy_stay_its_own():
    for cls in (new.FedAdam, derived("empty", "FedAdam")):
        strategy = configured_strategy(inner := cls(fraction_evaluate=0.0), {})
        strategy.eta, start = 0.0, initial("float32")
        assert np.array_equal(run_new(strategy, start, {}, "weights")["weight"], start["weight"])
        assert inner.eta == 0.0 and strategy.m_t is inner.m_t and strategy.m_t["weight"].any()


class Pickling(new.FedAdam):
    def aggregate_train(self, server_round, replies):
        result = super().aggregate_train(server_round, replies)
        COPIES.extend(pickle.loads(pickle.dumps(strategy)) for strategy in (self, *HELD))
        return result


HELD, COPIES = [], []


def test_a_strategy_and_its_wrapper_can_be_pickled_inside_a_round():
    strategy = configured_strategy(inner := Pickling(fraction_evaluate=0.0), {})
    HELD[:], COPIES[:] = (inner, strategy), ()
    model = run_new(strategy, initial("float32"), {}, "weights")
    assert [type(copy) for copy in COPIES] == [Pickling, Pickling, type(strategy)]
    assert all(vars(copy).keys() == vars(inner).keys() for copy in COPIES[:2])
    again = run_new(COPIES[2], initial("float32"), {}, "weights")
    assert again["weight"].shape == model["weight"].shape and not COPIES[2].reports[-1].skipped


def test_a_subclass_with_slots_keeps_what_it_writes():
    class Slotted(new.FedAvg):
        __slots__ = ("last",)

        def aggregate_train(self, server_round, replies):
            self.last = server_round, self.__class__
            return super().aggregate_train(server_round, replies)

    run_new(configured_strategy(inner := Slotted(fraction_evaluate=0.0), {}), initial("float32"), {}, "weights")
    assert inner.last == (1, Slotted)


@pytest.mark.parametrize("name", ["FedMedian", "FedTrimmedAvg", "Krum"])
def test_each_reply_is_decoded_once(name, monkeypatch):
    decoded, decode = [], KeptUpdates._decode
    monkeypatch.setattr(KeptUpdates, "_decode", lambda self, update: decoded.append(update.node_id) or decode(self, update))
    run("stock", name, "arraywise", "float32", "weights")
    assert len(decoded) == len(set(decoded)) == NODES


def test_a_strategy_that_takes_its_own_step_gets_the_differences():
    class Stepping(new.FedAvg):
        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            return record(initial("float32") | {"weight": noise(0) - mean["weight"].numpy()}), metrics

    config = {"robustcomp.reply": "update"}
    model = run_new(configured_strategy(Stepping(fraction_evaluate=0.0), config), initial("float32"), config, "update")
    expected = run_new(configured_strategy(new.FedAvg(fraction_evaluate=0.0), config), initial("float32"), config, "update")
    np.testing.assert_allclose(model["weight"], expected["weight"], atol=1e-5)


def test_an_optimiser_keeps_masks_and_truth_values():
    start = initial("float32") | {"mask": np.triu(np.full((4, 4), -np.inf, np.float32), 1), "flags": np.array([True, False])}
    strategy = configured_strategy(new.FedAdam(fraction_evaluate=0.0), {})
    for _ in range(2):
        model = run_new(strategy, start, {}, "weights")
    assert not any(report.skipped for report in strategy.reports)
    assert np.array_equal(model["mask"], start["mask"]) and np.array_equal(model["flags"], start["flags"])


@pytest.mark.parametrize("stock", [new.FedAvg, new.FedAdam, new.FedMedian])
def test_a_round_frees_its_updates_without_a_full_garbage_collection(stock, monkeypatch):
    def age_all_objects(contents, weight_key):
        gc.collect()
        return MetricRecord()

    rounds, init = [], Round.__init__
    monkeypatch.setattr(
        Round, "__init__", lambda self, *args, **more: rounds.append(weakref.ref(self)) or init(self, *args, **more)
    )
    strategy = configured_strategy(stock(fraction_evaluate=0.0, train_metrics_aggr_fn=age_all_objects), {})
    Federation(descend, nodes=5, mod=configured_mod).run({"w": noise(0)}, rounds=1, strategy=strategy)
    gc.collect(1)
    assert rounds and not any(round_() for round_ in rounds)

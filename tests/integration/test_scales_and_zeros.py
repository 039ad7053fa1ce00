"""Rounding drowns no row or column, fills in no zero, and widens no integer: random apps beside plain Flower."""

import zlib

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian

from flwr_robustcomp import configured_mod, configured_strategy, wire
from flwr_robustcomp.compressors.coding.zeros import write_zeros
from flwr_robustcomp.simulations import InProcessGrid, run_server_app
from tests.support.any_app import App, reply
from tests.support.effort import effort
from tests.support.federation import SHAPE, Federation, noise, record, values

SEEDS = range(effort(4, 40))


def pulling(optimum, spread):
    def train(node, round_, content):
        (weights,) = values(content["arrays"]).values()
        target = optimum + spread * noise(2, node, round_, shape=optimum.shape)
        return reply({"w": (0.5 * weights + 0.5 * target).astype(weights.dtype)})

    return train


@pytest.mark.parametrize("axis", [0, 1])
@pytest.mark.parametrize("seed", [1, 3, 6, *range(100, 100 + effort(2, 40))])
def test_the_error_of_each_row_and_column_is_as_under_fedavg_or_small_beside_it(seed, axis):
    rng = np.random.default_rng(seed)
    scales = np.where(rng.random(SHAPE[axis]) < 0.05, 10.0 ** rng.uniform(-5, -2), 1.0)
    scales = np.expand_dims(scales, 1 - axis)
    optimum = scales * noise(1, seed)
    spread = scales * 10.0 ** rng.uniform(-3, -0.5)
    first = {"w": (rng.integers(2) * noise(0, seed)).astype(rng.choice(["float32", "float64"]))}

    def worst_error(settings):
        final = App(pulling(optimum, spread), 5, settings).run(FedAvg(fraction_evaluate=0.0), first, 32)["w"]
        return np.sqrt(np.mean(((final - optimum) / scales) ** 2, axis=1 - axis)).max()

    assert worst_error({}) < max(2 * worst_error(None), 0.25)


@pytest.mark.parametrize(("shape", "axis"), [(SHAPE, 0), (SHAPE, 1), ((3, 3, 48, 64), 3), ((8, 48, 64), 1)])
def test_fine_tuning_keeps_the_outputs_in_small_units_on_any_axis(shape, axis):
    others = tuple(other for other in range(len(shape)) if other != axis)
    scales = np.expand_dims(np.where(np.arange(shape[axis]) % 16 == 5, 0.01, 1.0), others)
    optimum = scales * noise(1, shape=shape)
    first = {"w": (optimum + 0.005 * scales * noise(0, shape=shape)).astype("f4")}
    final = App(pulling(optimum, 0.005 * scales), 5, {}).run(FedAvg(fraction_evaluate=0.0), first, 6)["w"]
    assert np.sqrt(np.mean(((final - optimum) / scales) ** 2, axis=others)).max() < 0.05


@pytest.mark.parametrize(("factor", "axis", "idle_from"), [(0.95, 0, 1), (0.999, 1, 1), (0.97, 1, 4)])
def test_an_idle_code_of_a_moving_average_keeps_its_value_at_the_server_and_the_nodes(factor, axis, idle_from):
    received = {}

    def train(node, round_, content):
        model = values(content["arrays"])
        uses = np.where((np.arange(SHAPE[axis]) == 7) & (round_ >= idle_from), 0, 100)
        received[round_] = idle_code(model)
        sums = factor * model["sums"] + (1 - factor) * np.expand_dims(uses, 1 - axis) * (noise(0) + noise(2, node, round_))
        return reply({"sums": sums.astype("f4"), "counts": (factor * model["counts"] + (1 - factor) * uses).astype("f4")})

    def idle_code(model):
        return model["sums"].take(7, axis) / model["counts"][7]

    first = {"sums": noise(0), "counts": np.ones(SHAPE[axis], "f4")}
    early, final = (idle_code(App(train, 5, {}).run(FedAvg(fraction_evaluate=0.0), first, n)) for n in (idle_from, 10))
    for code in (received[10], final):
        assert np.linalg.norm(code - early) < 0.03 * np.linalg.norm(early)


@pytest.mark.parametrize(("factor", "axis", "idle_from"), [(0.95, 0, 1), (0.999, 1, 1), (0.97, 1, 4)])
def test_an_idle_prototype_of_an_average_without_counts_keeps_its_direction(factor, axis, idle_from):
    def train(node, round_, content):
        is_used = (np.arange(SHAPE[axis]) != 7) | (round_ < idle_from)
        means = np.expand_dims(is_used, 1 - axis) * (noise(0) + noise(2, node, round_))
        return reply({"average": (factor * values(content["arrays"])["average"] + (1 - factor) * means).astype("f4")})

    def direction(rounds):
        line = App(train, 5, {}).run(FedAvg(fraction_evaluate=0.0), {"average": noise(0)}, rounds)["average"].take(7, axis)
        return line / np.linalg.norm(line)

    assert np.linalg.norm(direction(12) - direction(idle_from)) < (1e-5 if idle_from == 1 else 0.01)


def test_a_layer_from_zero_and_one_with_dead_channels_are_still_compressed():
    alive = (np.arange(SHAPE[0]) % 8 > 0)[:, None] & (np.arange(SHAPE[1]) % 8 > 0)

    def fit(model, node, round_):
        step = 0.01 * (noise(1) + noise(2, node, round_))
        return {"new": model["new"] + step[:, :150], "old": (0.999 * model["old"] + alive * step).astype("f4")}

    first = {"new": np.zeros((SHAPE[0], 150), "f4"), "old": np.where(alive, 1, 1e-6).astype("f4") * noise(0)}
    federation = Federation(fit)
    federation.run(first, 5)
    dense = sum(array.nbytes for array in first.values())
    assert max(report.bytes_received for report in federation.strategy.reports) < 5 * dense / 12


class Reading(FedAvg):
    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.replies = [values(each.content["arrays"])["w"] for each in replies]
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("strategy", [FedAvg, FedAdam, FedMedian, Reading])
@pytest.mark.parametrize("seed", SEEDS)
def test_what_all_nodes_keep_at_zero_is_zero_in_both_directions(seed, strategy):
    rng = np.random.default_rng(seed)
    mask = rng.random(SHAPE) < rng.uniform(0.05, 0.95)
    dtype = rng.choice(["float32", "float64", "float16"] if strategy is not FedAdam else ["float32"])
    first = {"w": (noise(0) * mask * (seed % 2)).astype(dtype)}
    received = []

    def train(node, round_, content):
        received.append(weights := values(content["arrays"])["w"])
        return reply({"w": ((weights + 0.05 * (noise(1) + noise(2, node, round_))) * mask).astype(dtype)})

    app = App(train, 5, {})
    final = app.run(strategy(fraction_evaluate=0.0), first, 4)["w"]
    assert not any(weights[~mask].any() for weights in (*received, final))
    assert final[mask].astype(bool).mean() > 0.99
    assert not app.rejections and not any(report.resent for report in app.strategy.reports)
    assert app.strategy.reports[-1].bytes_received < 5 * first["w"].nbytes / 5


@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_prune_more_in_each_round_and_grow_some_back(seed):
    masks = [np.random.default_rng([seed, round_]).random(SHAPE) < 1 - round_ / 8 for round_ in range(6)]

    def train(node, round_, content):
        weights = values(content["arrays"])["w"]
        assert not weights[~masks[round_ - 1]].any()
        return reply({"w": (weights + 0.05 * (noise(1) + noise(2, node, round_))) * masks[round_]})

    app = App(train, 5, {})
    final = app.run(FedAvg(fraction_evaluate=0.0), {"w": noise(0)}, 5)["w"]
    assert not app.rejections and np.array_equal(final != 0, masks[5])


def test_a_strategy_reads_each_nodes_own_zeros_and_a_weight_that_one_node_trains_moves():
    masks = [np.random.default_rng(node).random(SHAPE) < 0.5 for node in range(5)]
    app = App(lambda node, round_, content: reply({"w": (1 + 0.1 * noise(node)) * np.sign(noise(9)) * masks[node]}), 5, {})
    final = app.run(Reading(fraction_evaluate=0.0), {"w": np.zeros(SHAPE, "f4")}, 1)["w"]
    assert not final[~np.any(masks, axis=0)].any() and final[np.sum(masks, axis=0) == 1].astype(bool).mean() > 0.4
    for weights in app.strategy.replies:
        assert any(not weights[~mask].any() for mask in masks)


class ReadingAll(FedAvg):
    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.replies = {each.content["metrics"]["node"]: values(each.content["arrays"]) for each in replies}
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_nodes_own_zeros_reach_the_strategy_in_arrays_of_any_size(seed):
    rng = np.random.default_rng(seed)
    first = {"w": noise(0), "small": noise(1, shape=(20, 30))}
    shares = {"w": [0.3, 5e-4][seed % 2], "small": 0.3}
    zeros = [{name: rng.random(w.shape) < shares[name] for name, w in first.items()} for _ in range(6)]

    def train(node, round_, content):
        model = {name: w + 0.05 * noise(2, node, round_, shape=w.shape) for name, w in values(content["arrays"]).items()}
        records = reply({name: np.where(zeros[node][name], 0, w) for name, w in model.items()})
        records["metrics"]["node"] = node
        return records

    app = App(train, 6, {})
    app.run(ReadingAll(fraction_evaluate=0.0), first, 3)
    assert len(app.strategy.replies) == 6
    for node, model in app.strategy.replies.items():
        assert all(np.array_equal(w == 0, zeros[node][name]) for name, w in model.items())


@pytest.mark.parametrize(
    ("shape", "axis"), [(SHAPE, 0), (SHAPE, 1), ((3, 3, 48, 64), 2), ((3, 3, 48, 64), 3), ((8, 48, 64), 1)]
)
@pytest.mark.parametrize("decay", [1.0, 1 - 1e-6])
def test_the_slices_that_no_node_trains_get_no_noise_on_any_axis(shape, axis, decay):
    is_trained = np.expand_dims(np.arange(shape[axis]) % 5 > 0, [other for other in range(len(shape)) if other != axis])

    def train(node, round_, content):
        step = 0.05 * is_trained * (noise(1, shape=shape) + noise(2, node, round_, shape=shape))
        return reply({"w": (decay * values(content["arrays"])["w"] + step).astype("f4")})

    first = noise(0, shape=shape)
    app = App(train, 5, {})
    final = app.run(FedAvg(fraction_evaluate=0.0), {"w": first}, 3)["w"]
    assert abs(final - first).max(where=~is_trained, initial=0) < 1e-4
    assert np.mean(final != first) > 0.75 and app.strategy.reports[-1].bytes_received < 5 * first.nbytes / 12


@pytest.mark.parametrize(("text", "rejected"), [("0.1." + "ff" * (SHAPE[1] // 8), 0), ("0.2.ff", 1), ("0.1.ff", 1), (7, 1)])
def test_one_node_cannot_freeze_slices_and_malformed_ones_reject_it_alone(text, rejected):
    def claim(message, context, call_next):
        answer = call_next(message, context)
        if context.node_config["partition-id"] == 0:
            answer.content[wire.exact.RECORD] = ConfigRecord({"untouched": text})
        return answer

    app = App(pulling(noise(1), 0.3), 5, {}, outer=[claim])
    final = app.run(FedAvg(fraction_evaluate=0.0), {"w": noise(0)}, 1)["w"]
    assert len(app.rejections) == rejected and np.mean(final != noise(0)) > 0.99


def test_a_mean_over_the_nodes_that_hold_a_weight_is_plain_flowers():
    class OverHolders(FedAvg):
        def aggregate_train(self, server_round, replies):
            models = np.array([values(each.content["arrays"])["w"] for each in replies])
            return record({"w": models.sum(axis=0) / np.maximum(1, np.count_nonzero(models, axis=0)).astype("f4")}), None

    def train(node, round_, content):
        weights = values(content["arrays"])["w"] + 0.03 * noise(1) + 0.01 * noise(2, node, round_)
        return reply({"w": weights * (noise(3, node) < 0.5)})

    plain, ours = (App(train, 6, each).run(OverHolders(fraction_evaluate=0.0), {"w": noise(0)}, 3)["w"] for each in (None, {}))
    assert np.linalg.norm(ours - plain) < 0.03 * np.linalg.norm(plain)


def with_masks(text, data):
    def mod(message, context, call_next):
        answer = call_next(message, context)
        if context.node_config["partition-id"] == 0:
            answer.content[wire.exact.RECORD] = ConfigRecord({wire.zeros.FIELD: text(len(data))})
            answer.content["arrays"].update(wire.to_arrays({wire.zeros.ARRAY: np.frombuffer(data, np.uint8).copy()}))
        return answer

    return mod


def test_one_node_cannot_set_weights_to_zero():
    claim = with_masks("0:{}".format, write_zeros(noise(0), np.zeros(SHAPE)))
    finals = [
        App(pulling(noise(1), 0.3), 5, {}, outer=outer).run(Reading(fraction_evaluate=0.0), {"w": noise(0)}, 2)["w"]
        for outer in ([], [claim])
    ]
    np.testing.assert_array_equal(*finals)


@pytest.mark.parametrize(
    ("text", "data"),
    [
        ("0:{}".format, b"no zlib"),
        ("0:{}".format, zlib.compress(bytes(10**7))),
        ("0:{}".format, zlib.compress(bytes(128 * 20)) + b"more"),
        ("1:{}".format, b""),
        ("0:0,0:{}".format, b""),
        ("0:1{}".format, b"x"),
        (lambda length: length, b""),
        (lambda length: ",", b""),
    ],
    ids=range(8),
)
def test_a_malformed_mask_rejects_its_node_alone(text, data):
    app = App(pulling(noise(1), 0.3), 5, {}, outer=[with_masks(text, data)])
    app.run(FedAvg(fraction_evaluate=0.0), {"w": noise(0)}, 1)
    assert [rejection.reason for rejection in app.rejections] == ["wire"]


def test_the_old_api_keeps_zeros():
    mask = noise(3) > 0

    class Node(NumPyClient):
        def fit(self, parameters, config):
            return [(parameters[0] + 0.05 * noise(1)) * mask], 1, {}

    finals = []
    first = ndarrays_to_parameters([noise(0) * mask])
    stock = OldFedAvg(initial_parameters=first, fraction_evaluate=0.0, evaluate_fn=lambda _, model, __: finals.append(model[0]))
    strategy = configured_strategy(stock, {})
    server = ServerApp(server_fn=lambda _: ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=2)))
    run_server_app(server, InProcessGrid(ClientApp(lambda context: Node().to_client(), mods=[configured_mod]), 5))
    assert len(strategy.reports[-1].kept) == 5 and np.array_equal(finals[-1] != 0, mask)


@pytest.mark.parametrize("dtype", ["int8", "uint8", "int16", "int32", "int64", "bool"])
def test_a_small_model_of_integers_keeps_its_type_and_size(dtype):
    first = {"w": np.random.default_rng(0).integers(0, 100, (100, 100)).astype(dtype)}

    def train(node, round_, content):
        return reply({"w": np.random.default_rng(round_).integers(0, 2 if dtype == "bool" else 100, (100, 100)).astype(dtype)})

    app = App(train, 5, {})
    final = app.run(FedAvg(fraction_evaluate=0.0), first, 2)["w"]
    np.testing.assert_array_equal(final, values(train(0, 2, None)["arrays"])["w"], strict=True)
    assert all(report.bytes_received < 5 * (first["w"].nbytes + 200) for report in app.strategy.reports)


def test_a_folded_array_with_untouched_columns_trains_at_the_pace_of_two_bits():
    target = noise(0, shape=(128, 1024))

    def fit(model, node, round_):
        return {"w": (model["w"] + (target - model["w"]) * (np.arange(1024) < 1) / 4).astype("f4")}

    def error(bits):
        return np.linalg.norm((Federation(fit, bits=bits).run({"w": target[::-1] / 2}, 4)["w"] - target)[:, 0])

    assert error("auto") == pytest.approx(error(2), rel=0.02)

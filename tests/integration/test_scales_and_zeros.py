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
from tests.support.federation import SHAPE, Federation, noise, values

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

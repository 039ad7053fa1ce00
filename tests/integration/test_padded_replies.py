"""Nodes that train a part of each array, such as LoRA adapters of their own rank, and return zeros for the rest."""

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Arraywise, RobustCompressed, configured_mod, configured_strategy, wire
from flwr_robustcomp.compressors.packing.padding import padding_of
from tests.support import old_apps
from tests.support.federation import Federation, noise, record, values
from tests.support.odd_node import on_node_0

START = {"A": noise(0, shape=(32, 400)), "B": noise(1, shape=(400, 32)), "bias": noise(2, shape=(32,))}
RANKS = (4, 4, 8, 8, 16, 32)


def masks(rank):
    held = np.arange(32) < rank
    return {"A": held[:, None], "B": held, "bias": held}


def training(ranks):
    def fit(model, node, round_):
        steps = {name: 0.01 * (noise(3, shape=x.shape) + 0.3 * noise(4, node, shape=x.shape)) for name, x in model.items()}
        return {name: ((x + steps[name]) * masks(ranks[node])[name]).astype(x.dtype) for name, x in model.items()}

    return fit


class ByRank(FedAvg):
    def __init__(self, ranks, *, reads=False):
        super().__init__(fraction_evaluate=0.0)
        self.ranks, self.reads = ranks, reads

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        if self.reads:
            mean = {name: np.mean([reply.content["arrays"][name].numpy() for reply in replies], axis=0) for name in START}
        else:
            mean = values(super().aggregate_train(server_round, replies)[0])
        held = [masks(self.ranks[reply.metadata.src_node_id - 1000]) for reply in replies]
        return record({name: x / np.mean([mask[name] for mask in held], axis=0, dtype="f") for name, x in mean.items()}), None


def run(fit, strategy=None, /, *, mod=configured_mod, rounds=1, **table):
    federation, strategy = Federation(fit, nodes=6, mod=mod, **table), strategy or FedAvg(fraction_evaluate=0.0)
    return federation, federation.run(
        START, rounds, strategy=configured_strategy(strategy, federation.config) if mod else strategy
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "reads", "table"),
    [
        (RANKS, False, {}),
        (RANKS, True, {}),
        (RANKS, False, {"error_feedback": True}),
        (RANKS, False, {"arrivals": {"asynchronous": True}}),
        ((16, 20, 24, 28, 32, 32), False, {}),
        ((4, 32, 32, 32, 32, 32), True, {"strategy": {"trim": 0}}),
    ],
)
def test_padded_replies_are_small_and_train_as_without_the_plugin(ranks, reads, table, caplog):
    _, plain = run(training(ranks), ByRank(ranks, reads=reads), mod=None, rounds=3)
    federation, final = run(training(ranks), ByRank(ranks, reads=reads), rounds=3, **table)
    for name, start in START.items():
        assert np.linalg.norm(final[name] - plain[name]) < 0.3 * np.linalg.norm(plain[name] - start)
    dense = 6 * sum(x.nbytes for x in START.values())
    assert all(report.bytes_received < dense / 10 and len(report.kept) == 6 for report in federation.strategy.reports)
    assert "robustcomp.reply" not in caplog.text


@pytest.mark.parametrize("others", [32, 31])
def test_one_node_cannot_shrink_the_model_by_padding(others):
    federation, final = run(training((1, *[others] * 5)))
    assert [*federation.strategy.reports[0].trimmed] == [1000] and abs(final["A"] - START["A"])[:31].max() < 0.1


def test_nor_can_a_minority_that_exceeds_the_trim():
    _, final = run(training((1, 1, 32, 32, 32, 32)), strategy={"trim": 1, "strict": True})
    assert abs(final["A"] - START["A"]).max() < 0.1


def test_padding_in_the_update_of_another_compressor_draws_no_advice(caplog):
    run(training(RANKS), ByRank(RANKS), compressor="identity")
    assert "robustcomp.reply" not in caplog.text


@pytest.mark.parametrize(
    ("compressor", "updating", "advised"),
    [("arraywise", 6, True), ("arraywise", 5, True), ("arraywise", 4, True), ("arraywise", 3, False), ("drive", 6, True)],
)
def test_replies_that_are_updates_draw_the_advice(compressor, updating, advised, caplog):
    def fit(model, node, round_):
        return {name: (node >= updating) * x + 0.01 * noise(3, shape=x.shape) for name, x in model.items()}

    run(fit, ByRank([32] * 6), compressor=compressor, reply="weights")
    assert ("robustcomp.reply" in caplog.text) == advised


def claiming(text):
    def mod(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        reply.content[wire.exact.RECORD] = ConfigRecord({"padded": text})
        return reply

    return on_node_0(mod)


@pytest.mark.slow
@pytest.mark.parametrize("text", [7, "", "0.0.ff", "3.0.0000000f", "0.2.0000000f", "0.0.0000000g", "0.0.0000000f,0.0.0000000f"])
def test_a_malformed_mask_rejects_its_node(text):
    (rejection,) = run(training(RANKS), mod=claiming(text))[0].strategy.reports[0].rejected
    assert rejection.node_id == 1000 and "padded must" in rejection.detail


def test_an_empty_mask_changes_nothing():
    (federation, final), (_, usual) = (run(training([32] * 6), mod=mod) for mod in (claiming("0.0.00000000"), configured_mod))
    assert not federation.faults
    np.testing.assert_allclose(final["A"], usual["A"], rtol=0, atol=1e-5)


def test_masks_travel_only_if_the_server_offers_to_read_them():
    federation, _ = run(training(RANKS))
    assert federation.wire["train", 1, 0][0][1][wire.exact.RECORD]["padded"] == "0.0.0fffffff,1.1.0fffffff,2.0.0fffffff"
    federation = Federation(training(RANKS), nodes=6, mod=claiming("0.0.0fffffff"))
    federation.run(START, 1, strategy=RobustCompressed(compressor=Arraywise(), fraction_evaluate=0.0))
    assert [rejection.node_id for rejection in federation.strategy.reports[0].rejected] == [1000]


def test_the_zero_rows_of_an_increment_are_no_padding():
    assert not padding_of(START["A"], 0.1 * noise(5, shape=(32, 400)) * masks(8)["A"])


def test_the_old_api_carries_padding():
    class Client(old_apps.Client):
        def fit(self, parameters, config):
            return [(x + 0.01) * mask for x, mask in zip(parameters, masks(8).values(), strict=True)], 1, {}

    client, start = old_apps.client_app([configured_mod], lambda node: Client(node, {})), old_apps.parameters([*START.values()])
    strategy = old_apps.run(client, lambda: configured_strategy(OldFedAvg(initial_parameters=start), {}))
    assert not strategy.models[-1][0][8:].any() and strategy.reports[0].bytes_received < START["A"].nbytes

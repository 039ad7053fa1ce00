"""The two sides agree on the forms of both directions, whatever each can read."""

import numpy as np
import pytest
from flwr.clientapp.mod import fixedclipping_mod
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping

from flwr_robustcomp import (
    Arraywise,
    Checkpointed,
    CompressionMod,
    DecompressedFit,
    Drive,
    RobustCompressed,
    Settings,
    configured_mod,
    configured_strategy,
    wire,
)
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.downlink.records import HELD
from tests.support import old_apps
from tests.support.federation import Federation, descend, noise, record, values
from tests.support.odd_node import DENSE, on_node_0


def deaf(message, context, call_next):
    """A client with an outer mod that removes the offer."""
    message.content.pop(wire.ROUND_RECORD, None)
    return configured_mod(message, context, call_next)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_with_an_exact_first_model_what_is_frozen_arrives_exactly_and_later_messages_are_packed(dtype):
    def fit(model, node, round_):
        return model | {"w": np.vstack([descend(model, node, round_)["w"][:100], model["w"][100:]])}

    start, federation = (
        {"w": noise(0).astype(dtype), "table": noise(8, shape=(50, 50)).astype(dtype)},
        Federation(fit, downlink={"exact": True}),
    )
    federation.run(start, fraction_evaluate=1.0)
    for (kind, round_, node), model in federation.received.items():
        np.testing.assert_array_equal(model["table"], start["table"], strict=True)
        np.testing.assert_array_equal(model["w"][100:], start["w"][100:], strict=True)
        dense = federation.strategy.reports[0].bytes_dense / 5
        assert federation.bytes_down(kind, round_, node) <= (dense if round_ == 1 else DENSE / 15)
    assert not federation.faults and all(report.bytes_received < 5 * DENSE / 15 for report in federation.strategy.reports)


def test_a_site_with_another_compressor_is_rejected_with_both_names():
    federation = Federation(mod=on_node_0(CompressionMod(Drive())), downlink="dense")
    federation.run(rounds=1)
    (report,) = federation.strategy.reports
    assert len(report.rejected) == 1
    assert "arraywise" in str(report.rejected) and "drive" in str(report.rejected)


def test_a_site_gets_the_offer_from_the_middle_of_a_run():
    def upgrading(message, context, call_next):
        return (deaf if message.content["config"]["server-round"] < 3 else configured_mod)(message, context, call_next)

    federation = Federation(mod=on_node_0(upgrading), downlink={"exact": True})
    federation.run()
    assert not federation.faults
    assert [federation.form_up(t, 0) for t in (2, 3)] == ["arraywise", "arraywise"]
    assert [federation.bytes_down("train", t, 0) == DENSE for t in (2, 3, 4)] == [True, True, False]


def test_a_mod_for_training_alone_gets_dense_models_to_evaluate():
    def mod(message, context, call_next):
        training = message.metadata.message_type == "train"
        return configured_mod(message, context, call_next) if training else call_next(message, context)

    federation = Federation(mod=mod)
    federation.run(fraction_evaluate=1.0)
    assert not federation.faults and federation.bytes_down("train", 4, 0) < DENSE / 15
    assert {federation.bytes_down("evaluate", t, 0) for t in (1, 2, 3, 4)} == {DENSE}


def test_an_outer_mod_that_reads_the_model_gets_it_dense():
    def reading(message, context, call_next):
        values(message.content["arrays"])
        return configured_mod(message, context, call_next)

    federation = Federation(mod=on_node_0(reading))
    federation.run()
    assert [(len(r.rejected), len(r.resent)) for r in federation.strategy.reports] == [(0, 1), (0, 1), (0, 0), (0, 0)]


@pytest.mark.slow
def test_rarely_sampled_nodes_keep_pace_and_never_receive_more_than_the_model():
    federation, sampling = Federation(nodes=40), {"rounds": 25, "fraction_train": 0.08}
    ours, theirs = federation.run(**sampling)["w"], Federation(nodes=40, mod=None).run(**sampling)["w"]
    assert np.linalg.norm(ours - noise(1)) < 1.15 * np.linalg.norm(theirs - noise(1))
    sizes = [federation.bytes_down(*key) for key in federation.wire if key[1] > 1]
    assert not federation.faults and max(sizes) < DENSE / 3 and min(sizes) < DENSE / 15


@pytest.mark.slow
def test_a_node_that_keeps_losing_its_state_is_rarely_sent_changes():
    def forgetful(message, context, call_next):
        context.state.clear()
        return configured_mod(message, context, call_next)

    federation = Federation(mod=on_node_0(forgetful))
    federation.run(rounds=20)
    assert len(federation.faults) == 3 and not any(report.rejected for report in federation.faults)


@pytest.mark.slow
def test_a_lost_acknowledgement_costs_no_second_exchange():
    def unheard(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        if message.content["config"]["server-round"] == 3:
            del reply.content[HELD]
        return reply

    federation = Federation(mod=on_node_0(unheard))
    np.testing.assert_array_equal(federation.run(rounds=5)["w"], Federation().run(rounds=5)["w"])
    assert not federation.faults


@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, True])
def test_a_model_that_the_server_swaps_in_arrives_whole(exact):
    class Swapping(RobustCompressed):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            return record({"w": noise(6)}) if server_round == 2 else arrays, metrics

    federation = Federation()
    federation.run(strategy=Swapping(compressor=Arraywise(), downlink=Downlink(exact=exact)))
    np.testing.assert_array_equal(federation.received["train", 3, 0]["w"], noise(6))


def test_the_step_before_privacy_noise_does_not_choose_the_form():
    def clipping(message, context, call_next):
        return configured_mod(message, context, lambda *request: fixedclipping_mod(*request, call_next))

    federation = Federation(mod=clipping, strategy={"name": "norm-threshold", "trim": 0})
    federation.run(wrap=lambda strategy: DifferentialPrivacyClientSideFixedClipping(strategy, 1.0, 1.0, 5))
    assert not federation.faults and federation.bytes_down("train", 3, 0) < DENSE / 15
    assert all(max(report.norms.values()) < 1.00001 for report in federation.strategy.reports)


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: data[:25] + b"\xff" * (len(data) - 25)])
def test_a_malformed_payload_rejects_its_sender_alone(damage):
    def damaging(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        array = reply.content["arrays"][wire.MODEL_ARRAY]
        array.data = damage(array.data)
        return reply

    federation = Federation(mod=on_node_0(damaging))
    federation.run(rounds=2)
    for report in federation.strategy.reports:
        assert [federation.grid.partition_of[rejection.node_id] for rejection in report.rejected] == [0]
        assert len(report.kept) == 4


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"compressor": "drive"}], ids=str)
def test_a_run_that_stops_twice_ends_with_the_same_model(table, tmp_path):
    for rounds in (2, 3, 5):
        final = Federation(**table).run(rounds=rounds, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    np.testing.assert_array_equal(final["w"], Federation(**table).run(rounds=5)["w"])


def test_a_run_that_began_with_another_compressor_goes_on_with_the_default(tmp_path):
    Federation(compressor="drive").run(rounds=2, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    resumed = Federation()
    resumed.run(rounds=4, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    assert isinstance(resumed.strategy.packing.compressor, Arraywise)
    assert [(report.round_, report.rejected, report.skipped) for report in resumed.strategy.reports] == [
        (3, (), None),
        (4, (), None),
    ]


@pytest.mark.parametrize(
    "wrap", [lambda stock: configured_strategy(stock, {}), lambda stock: DecompressedFit(stock, compressor=Arraywise())]
)
def test_the_old_api_hears_the_offer_and_its_app_does_not(wrap):
    class Client(old_apps.Client):
        def fit(self, parameters, config):
            assert not config
            return [parameters[0] + noise(1), parameters[1] + 1], 1, {}

    stock = OldFedAvg(initial_parameters=old_apps.parameters([noise(0), np.zeros(3, np.float32)]), fraction_evaluate=0.0)
    strategy = old_apps.run(old_apps.client_app([configured_mod], lambda node: Client(node, {})), lambda: wrap(stock))
    np.testing.assert_allclose(strategy.models[-1][1], 2)
    assert strategy.reports[-1].bytes_received < 4 * DENSE / 15


@pytest.mark.parametrize(
    ("table", "packed"),
    [({"compressor.bits": 1}, True), ({"downlink": "dense"}, False), ({"compressor": "identity"}, False)],
)
def test_the_downlink_is_on_with_the_default_compressor(table, packed):
    settings = Settings.from_run_config({f"robustcomp.{key}": value for key, value in table.items()})
    assert (settings.make_downlink() is not None) == packed

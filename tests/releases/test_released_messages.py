"""Payloads, replies and downlink messages that each release sent are read as it read them."""

import numpy as np
import pytest
import torch
from flwr.app import Array, Message, RecordDict
from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5, CHAIN_OF_0_6

from flwr_robustcomp import QSGD, TernGrad, WireError, wire
from tests.releases import stored
from tests.releases.conftest import V6, for_every, since

pytestmark = pytest.mark.filterwarnings("ignore:LowRank.vectors:DeprecationWarning")


def read(array, compressor):
    return wire.read_packed(array, compressor, tuple(array.shape), getattr(torch, array.dtype))


def payloads(release, *names):
    for case in release.payloads:
        if not names or any(name in case["compressor"] for name in names):
            yield stored.compressor(case["compressor"]), stored.from_text(case["sent"])["arrays"]["x"], case["decoded"]


def replay(federation, nodes):
    """Return a mod under which these nodes answer as the release's clients did."""

    def mod(message, context, call_next):
        if (node := context.node_config["partition-id"]) not in nodes:
            return call_next(message, context)
        reply = federation["replies"][node][message.content["config"]["server-round"] - 1]
        return Message(stored.from_text(reply), reply_to=message)

    return mod


@pytest.mark.slow
@for_every("release")
def test_every_codec_decodes_under_the_same_configuration(release):
    for compressor, array, decoded in payloads(release):
        x = compressor.decompress(read(array, compressor))
        assert stored.fingerprint(x.double()) == pytest.approx(decoded, abs=1e-5), array.stype


@pytest.mark.slow
def test_packed_arithmetic_is_exact_across_versions(release):
    rng = np.random.default_rng(0)
    for compressor, array, _ in payloads(release, "qsgd", "tern-grad"):
        if array.dtype == "float32":
            both = [read(array, compressor), compressor.compress(torch.from_numpy(stored.update(2, 0, "weight")), rng)]
            rows, total = compressor.decompress_rows(both).double(), torch.zeros(both[0].size)
            compressor.accumulate(total, both, [2.0, -1.0])
            np.testing.assert_allclose(total, 2 * rows[0] - rows[1], atol=1e-5)
            np.testing.assert_allclose(compressor.inner_products(both), rows @ rows.T, rtol=1e-5)
            np.testing.assert_allclose([compressor.norm(payload) for payload in both], rows.norm(dim=1), rtol=1e-5)


@pytest.mark.parametrize("release", ["caecbb0"], indirect=True)
def test_a_damaged_older_payload_is_rejected_or_finite(release):
    rng = np.random.default_rng(0)
    for compressor, array, _ in payloads(release, "qsgd", "tern-grad", "low-rank"):
        for data in (b"", array.data[:4], array.data[:20], array.data[:-1], array.data + b"\0"):
            with pytest.raises(WireError):
                read(Array(array.dtype, array.shape, array.stype, data), compressor)
        for position in [*range(12), *rng.integers(len(array.data), size=8)]:
            data = bytearray(array.data)
            data[position] ^= 1 << int(rng.integers(8))
            try:
                payload = read(Array(array.dtype, array.shape, array.stype, bytes(data)), compressor)
            except WireError:
                continue
            assert compressor.decompress(payload).isfinite().all()


@pytest.mark.parametrize(
    ("server", "client", "version"),
    [
        (QSGD(coding="fixed"), QSGD(16, True, "fixed", 0), 3),
        (QSGD(coding="fixed"), QSGD(8, True, "fixed", 0), 2),
        (QSGD(20, coding="fixed"), QSGD(16, True, "fixed", 0), 2),
        (TernGrad(coding="fixed"), TernGrad(True, None, "fixed", 0), 2),
        (TernGrad(coding="fixed"), TernGrad(True, 2.5, "fixed", 0), 1),
    ],
)
def test_only_the_former_defaults_of_the_older_version_are_tolerated(server, client, version):
    array = wire.pack(client.compress(torch.arange(64.0), np.random.default_rng(0)), client)
    with pytest.raises(WireError):
        read(Array(array.dtype, array.shape, wire.stype_of(client, version), array.data), server)


@pytest.mark.slow
def test_a_new_server_makes_the_same_model_of_old_clients(release):
    for name, federation in release.federations.items():
        table = federation["table"]
        if "strategy" not in table and release.name == V6:
            table += f'\nstrategy.filters = "{CHAIN_OF_0_6}"'
        elif "strategy" not in table and release.name not in since(V6):
            table += f'\nstrategy.filters = "{CHAIN_OF_0_5}"'
        model, reports = stored.federate(table, replay(federation, range(stored.NODES)))
        assert not any(report.rejected or report.skipped for report in reports), name
        assert model == pytest.approx(federation["model"], abs=1e-4), name


@pytest.mark.slow
def test_old_and_new_clients_train_in_one_round(release):
    for name, federation in release.federations.items():
        if "downlink" not in federation["table"]:  # stored replies name the replica of the stored run
            _, reports = stored.federate(federation["table"], replay(federation, (0, 1)))
            assert not any(report.rejected or report.skipped for report in reports), name


@pytest.mark.slow
def test_a_new_client_receives_the_same_model_from_an_old_server(release):
    for name, federation in release.federations.items():
        state = RecordDict()
        for request, old_reply in zip(federation["requests"], federation["replies"][0], strict=True):
            reply = stored.answer(stored.from_text(request), federation["table"], state, {"partition-id": 0})
            assert reply["metrics"]["received"] == pytest.approx(stored.from_text(old_reply)["metrics"]["received"]), name

"""Payloads and replies that a release which is still a peer sent are read as it read them."""

import pytest
import torch
from flwr.app import Message

from flwr_robustcomp import wire
from tests.releases import stored
from tests.releases.conftest import PEERS

pytestmark = pytest.mark.parametrize("release", PEERS, indirect=True)


def read(array, compressor):
    return wire.read_packed(array, compressor, tuple(array.shape), getattr(torch, array.dtype))


def payloads(release):
    for case in release.payloads:
        yield stored.compressor(case["compressor"]), stored.from_text(case["sent"])["arrays"]["x"], case["decoded"]


def federations(release):
    """Return those whose replies a server still reads. A node of ``drive`` must be upgraded, since it masked its zeros."""
    return [(name, federation) for name, federation in release.federations.items() if name != "drive"]


def replay(federation, nodes):
    """Return a mod under which these nodes answer as the release's clients did."""

    def mod(message, context, call_next):
        if (node := context.node_config["partition-id"]) not in nodes:
            return call_next(message, context)
        reply = federation["replies"][node][message.content["config"]["server-round"] - 1]
        return Message(stored.from_text(reply), reply_to=message)

    return mod


@pytest.mark.slow
def test_every_codec_decodes_under_the_same_configuration(release):
    for compressor, array, decoded in payloads(release):
        x = compressor.decompress(read(array, compressor))
        assert stored.fingerprint(x.double()) == pytest.approx(decoded, abs=1e-5), array.stype


@pytest.mark.slow
def test_a_new_server_makes_the_same_model_of_old_clients(release):
    for name, federation in federations(release):
        if "downlink" in federation["table"]:  # their nodes trained from a model that no downlink sends any more
            continue
        model, reports = stored.federate(federation["table"], replay(federation, range(stored.NODES)))
        assert not any(report.rejected or report.skipped for report in reports), name
        assert model == pytest.approx(federation["model"], abs=1e-4), name


@pytest.mark.slow
def test_old_and_new_clients_train_in_one_round(release):
    for name, federation in federations(release):
        if "downlink" not in federation["table"]:  # stored replies name the replica of the stored run
            _, reports = stored.federate(federation["table"], replay(federation, (0, 1)))
            assert not any(report.rejected or report.skipped for report in reports), name

"""A node that is upgraded in the middle of a run goes on from the state that its release has written."""

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict

from flwr_robustcomp import to_arrays
from flwr_robustcomp.clients import incoming
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire.downlink.records import HEADER, HELD, Header, Held
from flwr_robustcomp.wire.protocol.ef21_estimate import ESTIMATE
from tests.releases import peer, stored
from tests.releases.conftest import BESIDE, PEERS, V2, V8, V9, sample_since
from tests.support.federation import Federation

pytestmark = BESIDE

MODEL = {name: torch.from_numpy(-target).float() for name, target in peer.TARGET.items()}


def request(round_, **records):
    return RecordDict({"arrays": to_arrays(MODEL), "config": ConfigRecord({"server-round": round_}), **records})


def their_answer(other, table, content):
    return stored.from_text(other.call("answer", table, 1, "train", stored.to_text(content))["content"])


def our_answer(state, table, content):
    InProcessGrid(peer.app, 1).close()  # for the identity that Flower needs to build a message
    return peer.app(Message(content, 1, "train"), Context(1, 1, {}, state, stored.run_config(table))).content


@pytest.mark.parametrize(
    ("name", "dtype"), [*((name, torch.float32) for name in sample_since(V2)), (V9, torch.float16), (PEERS[0], torch.float16)]
)
def test_the_replica_keeps_its_version_digest_dtypes_and_values(running, name, dtype):
    def on_their_node(message, context, call_next):
        first.append(message.content.copy())
        return peer.configured_mod(message, context, call_next)

    first, other = [], running(name)
    federation = Federation(lambda model, node, round_: model, mod=on_their_node, nodes=2, downlink="replica")
    federation.run({name: x.to(dtype).numpy() for name, x in MODEL.items()}, 1)
    other.call("reset")
    held = Held.read(their_answer(other, 'downlink = "replica"', first[0])[HELD])
    state = stored.from_text(other.call("state_of", 1))
    assert state[HELD]["format"] == (2 if name in PEERS else 1) and held.version == 1

    incoming._VERSION.clear()  # this process has decoded that version already
    unchanged = RecordDict({"arrays": to_arrays({}), HEADER: Header.between("arrays", held, held).record()})
    received = incoming.receive(unchanged, state)
    assert received.held == held
    for key, array in received.model.items():
        expected = federation.received["train", 1, 0][key]
        assert (array.numpy().dtype, array.numpy().tobytes()) == (expected.dtype, expected.tobytes())


RANDOM_K = 'compressor = { name = "random-k", k = 9000%s }'
FOLDS = {"robustcomp.reads": "robustcomp/arraywise/1,robustcomp/arraywise/2", "robustcomp.folds": 8}


@pytest.mark.parametrize(
    ("name", "their_table", "our_table", "stype"),
    [
        *((name, 'compressor = "l1-sign"', None, "non-zeros+l1-sign/2") for name in sample_since(V2)),
        (V2, 'compressor = "drive"', None, "non-zeros+drive/2"),
        (PEERS[-1], 'compressor = "drive"', None, "masked-drive/1"),
        (V8, "bits = 0.25", None, "arraywise/2"),
        (V9, RANDOM_K % ", legacy_draws = true", RANDOM_K % "", "random-k/2"),
        (V9, RANDOM_K % ", unbiased = true, legacy_draws = true", RANDOM_K % ", unbiased = true", "random-k/2"),
    ],
)
def test_the_ef21_estimate_is_rebuilt_from_the_last_update(running, name, their_table, our_table, stype):
    other, offer = running(name), {"robustcomp.round": ConfigRecord(FOLDS)} if "bits" in their_table else {}
    other.call("reset")
    (sent,) = their_answer(other, their_table, request(1, **{ESTIMATE: ConfigRecord()}, **offer))["arrays"].values()
    assert sent.stype == f"robustcomp/{stype}"
    digest = other.call("digest_of", stored.to_text(RecordDict({"arrays": ArrayRecord({"x": sent})})))
    state = stored.from_text(other.call("state_of", 1))
    reply = our_answer(state, our_table or their_table, request(2, **{ESTIMATE: ConfigRecord({"digest": digest})}))
    assert dict(reply[ESTIMATE]) == {"digest": digest, "anew": False}

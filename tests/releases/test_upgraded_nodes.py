"""A node that is upgraded in the middle of a run goes on from the state that its release has written."""

import hashlib

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict

from flwr_robustcomp import to_arrays
from flwr_robustcomp.clients import incoming
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire.downlink.records import HEADER, HELD, Header, Held
from flwr_robustcomp.wire.downlink.replica import Replica
from flwr_robustcomp.wire.ef21 import ESTIMATE
from flwr_robustcomp.wire.npy import stored_bytes
from tests.releases import peer, stored
from tests.releases.conftest import BESIDE, PEERS, V2, V8, V9, sample_since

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
    model, other = {name: x.to(dtype) for name, x in MODEL.items()}, running(name)
    held = Held(version=1, digest=former_digest(model))
    first = request(1, **{HEADER: ConfigRecord({**Header.between("arrays", Held(), held).record(), "format": 1})})
    first["arrays"] = to_arrays({f"1:{key}": x for key, x in model.items()})
    other.call("reset")
    assert Held.read(their_answer(other, 'downlink = "replica"', first)[HELD]) == held
    state = stored.from_text(other.call("state_of", 1))
    assert state[HELD]["format"] == (2 if name in PEERS else 1)

    changed, second = next(iter(model)), Replica.of(2, model)
    header = Header.between("arrays", held, Held(version=2, digest=second.digest))
    change = RecordDict({"arrays": to_arrays({f"2:{changed}": model[changed]}), HEADER: header.record()})
    assert stored_bytes(incoming.receive(change, state).model) == stored_bytes(to_arrays(model))


def former_digest(model):
    """Return the digest that every release computes of version 1."""
    digest = hashlib.blake2b(b"1", digest_size=8)
    for name, x in model.items():
        digest.update(f"\0{name}\0{x.dtype}\0{tuple(x.shape)}\0".encode() + x.float().numpy().tobytes())
    return digest.hexdigest()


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

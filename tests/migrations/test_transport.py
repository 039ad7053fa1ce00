"""Every field that a release's checkpoint holds of the downlink, the bits and the last updates, through its migration."""

import copy
import json
import zlib

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp import Arraywise, Downlink, WireError, wire
from flwr_robustcomp.checkpoints.records import rebuild
from flwr_robustcomp.checkpoints.snapshot import Members, read_snapshot
from flwr_robustcomp.clients.incoming import ARRAYS, receive
from flwr_robustcomp.migrations.checkpoint import upgrade_checkpoint
from flwr_robustcomp.migrations.payloads import ARRAYWISE_2, upgraded_arraywise
from flwr_robustcomp.migrations.transport import upgrade_transport
from flwr_robustcomp.strategies.bits.controller import BitRate
from flwr_robustcomp.strategies.downlink.delta_buffer import DeltaBuffer
from flwr_robustcomp.strategies.downlink.forms import Nodes
from flwr_robustcomp.strategies.state import Json
from flwr_robustcomp.wire.downlink.records import HEADER, HELD, Header
from flwr_robustcomp.wire.downlink.replica import fingerprint
from flwr_robustcomp.wire.rounded import nearest
from tests.releases import folded, stored
from tests.releases.conftest import HERE, V2, V8, since, unpack
from tests.support.federation import noise, record, values

NODES, CHECKSUMS, CHANGES, VERSION = (f"robustcomp.downlink.{name}" for name in ("nodes", "checksums", "changes", "version"))
REPLICA = "robustcomp.downlink.replica"
BITS, UPDATES = "robustcomp.bits", "robustcomp.stage.comparison.updates"

DROPPED = {
    "unfolded",
    "coded_at",
    "folded_at",
    "keeps_up",
    "frozen",
    "frozen_rounded",
    "model",
    "older",
    "needs_dense",
    "dtypes",
}
"""The fields that end with the migration."""


def as_stored(path):
    """Return a checkpoint's records without any migration."""
    with path.open("rb") as file:
        members = Members(file)
        records = json.loads(members.take("manifest.json"))["records"]
        return {name: rebuild(entry, lambda number: members.take(f"{number}.npy")) for name, entry in records.items()}


def decoded(array, shapes=()):
    compressor, payload = wire.unpack_trusted(array, shapes)
    return compressor.decompress(payload)


@pytest.fixture
def below_one_bit(tmp_path):
    unpack(V8, "folded", tmp_path)
    return tmp_path / "checkpoint/checkpoint.npz"


@pytest.mark.slow
@pytest.mark.parametrize("name", since(V2))
def test_every_field_of_the_downlink_is_saved_again(name, tmp_path):
    for kind in ("stored", "entries", "folded"):
        if (HERE / name / f"{kind}.tar.xz").exists():
            unpack(name, kind, tmp_path / kind)
    paths = [path for path in tmp_path.rglob("checkpoint.npz") if NODES in as_stored(path)["strategy"]]
    assert paths
    for path in paths:
        before, state = as_stored(path)["strategy"], read_snapshot(path).records["strategy"]
        if CHECKSUMS not in before:
            continue
        ring = DeltaBuffer(Downlink()).load(state)
        after = {**ring.save(), **Nodes.load(state).save()}
        for key in (key for key in before if key.startswith("robustcomp.downlink.") and key != "robustcomp.downlink.debts"):
            for field, value in before[key].items():
                if field == "format":
                    assert after[key][field] == 3
                elif isinstance(value, Array):
                    assert after[key][field] == value or value.stype == ARRAYWISE_2
                elif field == "seen":  # in no order
                    assert sorted(after[key][field]) == sorted(value)
                elif field in DROPPED:
                    assert field not in after[key]
                elif (key, field) == (VERSION, "version"):  # a change may be added
                    assert after[key][field] - value in (0, 1)
                elif key == VERSION:
                    assert after[key][field][: len(value)] == value
                elif (key, field) != (CHECKSUMS, "arrays") or min(value, default=0) >= 2**32:
                    assert after[key].get(field, []) == value, (path, key, field)


@pytest.mark.slow
@pytest.mark.parametrize("name", since(V2))
def test_the_model_takes_the_place_of_a_replica_that_rounded_frozen_arrays(name, tmp_path):
    unpack(name, "stored", tmp_path)
    path = tmp_path / "checkpoints/replica/checkpoint.npz"
    assert REPLICA in as_stored(path)["strategy"]
    state = read_snapshot(path).records["strategy"]
    assert DeltaBuffer(Downlink()).load(state).replica.version == 0
    assert {node.version for node in Nodes.load(state).by_id.values()} == {0}


def test_the_fields_that_no_frozen_checkpoint_fills_arrive():
    nodes = {"nodes": [7, 8], "versions": [2, 3], "seen": ["train 7"], "blind": ["evaluate 8"]}
    checksums = {"decaying": ["b"], "signs": [1, -1], "gap": 0.5, "rounded_at": 2}
    state = RecordDict({NODES: ConfigRecord(nodes | {"model": "", "older": [7], "rounded_for": [8], "unfolded": [7]})})
    state[CHECKSUMS] = ConfigRecord(
        checksums | {"frozen": ["a"], "frozen_rounded": True, "keeps_up": False, "coded_at": 3, "folded_at": 3}
    )
    upgrade_transport({"strategy": state}, {})
    assert dict(Nodes.load(state).save()[NODES]) == nodes | {"format": 3, "rounded_for": [8]}
    ring = DeltaBuffer(Downlink())
    ring = ring.load(state)
    assert dict(ring.save()[CHECKSUMS]) == checksums | {"format": 3}


def test_frozen_rows_that_a_release_has_rounded_become_exact():
    model = {"w": noise(0), "frozen": noise(1)}
    copies = {name: nearest(array) for name, array in model.items()}
    copies["w"][:10] += 0.1  # these rows train
    ring = DeltaBuffer(Downlink())
    ring.follow(wire.npy.shared_model(record(copies)), None, 0, (), {})
    state, first = ring.save(), ring.held
    state[CHECKSUMS] = ConfigRecord({"format": 2, "lossy": [*model], "rounded_at": 1, "frozen_rounded": True})
    upgrade_transport({"strategy": state, "model": RecordDict({"arrays": record(model)})}, {})
    ring = ring.load(state)
    node = RecordDict({ARRAYS: record(copies), HELD: ConfigRecord({**first.record(), "format": 2})})
    header = Header.between("arrays", first, ring.held)
    received = values(receive(RecordDict({"arrays": ring.chain(first), HEADER: header.record()}), node).model)
    np.testing.assert_equal(received, {"w": np.concatenate([copies["w"][:10], model["w"][10:]]), "frozen": model["frozen"]})


def test_a_node_whose_change_is_no_longer_read_gets_the_model_and_the_next_one_its_change():
    ring = DeltaBuffer(Downlink())
    for seed in range(3):
        ring.follow(wire.npy.shared_model(record({"w": noise(seed)})), None, 2**30, {1}, {})
    state = ring.save()
    state[CHECKSUMS] = ConfigRecord({"format": 2})
    state[CHANGES]["2:w"] = Array("float32", noise(0).shape, "robustcomp/rounded/1", b"\2" + zlib.compress(b""))
    upgrade_transport({"strategy": state}, {})
    loaded = ring.load(state)
    assert loaded.chain(loaded.at(1)) is None
    assert loaded.chain(loaded.at(2)) == ring.chain(ring.at(2))


def test_a_crc_still_tells_which_arrays_have_changed():
    model = {"same": torch.ones(3), "changed": torch.zeros(3)}
    state = RecordDict({CHECKSUMS: ConfigRecord({"arrays": [zlib.crc32(torch.ones(3).numpy())] * 2})})
    upgrade_transport({"strategy": state, "model": RecordDict({"arrays": ArrayRecord(model)})}, {})
    assert [fingerprint(x) == kept for x, kept in zip(model.values(), state[CHECKSUMS]["arrays"], strict=True)] == [True, False]


def test_converted_records_are_left_alone(below_one_bit):
    snapshot = read_snapshot(below_one_bit)
    before = copy.deepcopy(snapshot.records["strategy"])
    upgrade_transport(snapshot.records, snapshot.settings)
    assert snapshot.records["strategy"] == before


@pytest.mark.parametrize("name", since(V8))
def test_folded_payloads_decode_as_they_did(name, tmp_path):
    unpack(name, "folded", tmp_path)
    for label, case in json.loads((tmp_path / "folded.json").read_text())["payloads"].items():
        array, shapes = stored.from_text(case["sent"])["arrays"]["x"], [*map(tuple, case["shapes"])]
        assert array.stype == (ARRAYWISE_2 if name == V8 else "robustcomp/arraywise/3")
        if name == V8:
            array = upgraded_arraywise(array, shapes)
        configured = folded.compressor(case)
        payload = wire.read_packed(array, configured, tuple(array.shape), getattr(torch, array.dtype))
        for x in (configured.decompress(payload), decoded(array, shapes)):
            assert stored.fingerprint(x.double()) == pytest.approx(case["decoded"], abs=1e-5), label


@pytest.mark.parametrize("size", [0, 25, 30, 40, -1])
def test_a_truncated_folded_payload_is_refused(below_one_bit, size):
    array = as_stored(below_one_bit)["strategy"][CHANGES]["3:tall"]
    with pytest.raises(WireError):
        upgraded_arraywise(Array(array.dtype, tuple(array.shape), array.stype, array.data[:size]))


def test_a_node_that_is_behind_gets_the_very_replica_from_converted_changes(below_one_bit):
    assert as_stored(below_one_bit)["strategy"][CHANGES]["3:tall"].stype == ARRAYWISE_2
    ring = DeltaBuffer(Downlink())
    ring = ring.load(read_snapshot(below_one_bit).records["strategy"])
    initial = ArrayRecord({name: Array(np.zeros(shape, np.float32)) for name, shape in folded.SHAPES.items()})
    node = RecordDict({ARRAYS: initial, HELD: ConfigRecord({**ring.at(1).record(), "format": 1})})
    header = Header.between("arrays", ring.at(1), ring.held)
    received = receive(RecordDict({"arrays": ring.chain(ring.at(1)), HEADER: header.record()}), node)
    np.testing.assert_equal(values(received.model), values(as_stored(below_one_bit)["strategy"][REPLICA]))


def test_the_last_updates_are_the_nodes_steps(below_one_bit):
    before, after = as_stored(below_one_bit)["strategy"][UPDATES], read_snapshot(below_one_bit).records["strategy"][UPDATES]
    assert [*after] == [*before] and {array.stype for array in before.values()} == {ARRAYWISE_2}
    step = np.concatenate([folded.draw(name, 0).ravel() for name in folded.SHAPES])
    configured = Arraywise(0.25).for_shapes([*folded.SHAPES.values()]).for_round(folded.STOPPED)
    for array in after.values():
        update = configured.decompress(wire.read_packed(array, configured, step.shape, torch.float32))
        assert -update.numpy() @ step / (step @ step) == pytest.approx(1, abs=0.25)


def test_the_bits_keep_their_limit_and_the_share_that_was_undone(below_one_bit):
    records = as_stored(below_one_bit)
    before = records["strategy"][BITS]
    assert set(before) == {"most_folds", "undone", "folded", "folds", "phase", "step"}  # the last three end here
    before.update(most_folds=4, undone=0.125)
    upgrade_checkpoint({"format": 12, "settings": read_snapshot(below_one_bit).settings}, records)
    assert Json(BITS, "rate").read(records["strategy"], BitRate) == BitRate(
        most_folds=4, undone_shares={"tall": 0.125, "wide": 0.125}
    )

"""Conversion of what a checkpoint holds of the traffic with the nodes: the downlink, the bits, and the last updates."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.coding.values import Values, values_in_bytes
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name
from flwr_robustcomp.migrations.node_state import upgraded_replica
from flwr_robustcomp.migrations.payloads import ARRAYWISE_2, MASKED_DRIVE, unmasked_drive, upgraded_arraywise
from flwr_robustcomp.wire.downlink.records import change_record, read_snapshot, snapshot_record
from flwr_robustcomp.wire.downlink.replica import DIGEST_MARK, Replaced, Replica, fingerprint
from flwr_robustcomp.wire.rounded import ALL_ROWS, as_rows, nearest

_NODES = "robustcomp.downlink.nodes"
_DEBTS = "robustcomp.downlink.debts"
_CHECKSUMS = "robustcomp.downlink.checksums"
_CHANGES = "robustcomp.downlink.changes"
_REPLICA = "robustcomp.downlink.replica"
_VERSION = "robustcomp.downlink.version"
_BITS = "robustcomp.bits"
_UPDATES = "robustcomp.stage.comparison.updates"
_ROUNDED = "robustcomp/rounded/1"

_CONVERSIONS: dict[str, Callable[[Array, Sequence[tuple[int, ...]]], Array]] = {
    ARRAYWISE_2: upgraded_arraywise,
    MASKED_DRIVE: unmasked_drive,
}


def upgrade_transport(records: Mapping[str, RecordDict], settings: object) -> None:
    """Convert a checkpoint's ``strategy`` records in place. Those in today's formats stay as they are.

    ``records`` also holds the ``model``. ``settings`` are the checkpoint's own, which say which arrays were compressed.
    """
    state = records.get("strategy", RecordDict())
    model = records.get("model", RecordDict()).array_records.get("arrays", ArrayRecord())
    configs = state.config_records
    state.pop(_DEBTS, None)
    if _NODES in configs and configs[_NODES].get("format") in (None, 2):
        state[_NODES] = _upgraded_nodes(configs[_NODES])
    if _VERSION in configs and _CHECKSUMS not in configs:
        _restart_replica(state)
    if _CHECKSUMS in configs and "format" not in configs[_CHECKSUMS]:
        state[_CHECKSUMS] = _upgraded_checksums(configs[_CHECKSUMS], model)
    if "undone" in configs.get(_BITS, ()):
        state[_BITS] = _upgraded_bits(configs[_BITS])
    if _has_former_payloads(state, _CHANGES):
        state[_CHANGES] = _upgraded_arrays(state.array_records[_CHANGES], ())
    if _CHECKSUMS in state and state[_CHECKSUMS]["format"] == 2:
        _upgrade_replica(state, model)
    if _has_former_payloads(state, _UPDATES):
        uncompressed = cast("Mapping[str, Any]", settings).get("uncompressed", ())
        layout = Layout.of(wire.shared_tensors(model), tuple(uncompressed))
        state[_UPDATES] = _upgraded_arrays(state.array_records[_UPDATES], layout.shapes)


def _upgraded_nodes(record: ConfigRecord) -> ConfigRecord:
    """Convert the nodes' record of releases up to 1.0.0.

    ``older``, ``needs_dense`` and ``unfolded`` listed the nodes whose release could not read some form of the model. Such a
    node asks for the dense one. ``model`` was a hash for the downlinks that `_restart_replica` ends.
    """
    fields: dict[str, Any] = {"rounded_for": [], **record, "format": 3}
    for name in ("older", "needs_dense", "unfolded", "model"):
        fields.pop(name, None)
    return ConfigRecord(fields)


def _restart_replica(state: RecordDict) -> None:
    """Let the checkpoint's model take the place of a replica that `Drive` and `Eden` have made, in releases up to 1.0.0.

    Such a replica has noise in its frozen arrays too, which only their exact values remove. So each node gets the model once.
    """
    for name in (_REPLICA, _CHANGES, _VERSION):
        state.pop(name, None)
    if _NODES in state:
        fields: dict[str, Any] = dict(state[_NODES])
        state[_NODES] = ConfigRecord(fields | {"versions": [0] * len(fields["versions"])})


def _upgraded_checksums(record: ConfigRecord, model: ArrayRecord) -> ConfigRecord:
    """Convert the default downlink's record of releases up to 0.10.0.

    ``coded_at`` and ``folded_at`` named the changes that some releases could not read. Without ``keeps_up``, a run that began
    up to 0.9.0 shortened every change. It now goes on like any other.
    """
    fields: dict[str, Any] = {**record, "format": 2}
    for name in ("coded_at", "folded_at", "keeps_up"):
        fields.pop(name, None)
    hashes = fields.get("arrays", [])
    if any(each < 2**32 for each in hashes):
        fields["arrays"] = _fingerprints(hashes, model)
    return ConfigRecord(fields)


def _upgrade_replica(state: RecordDict, model: ArrayRecord) -> None:
    """Convert the default downlink's state of releases up to 1.0.0, whose whole model rounded frozen rows too.

    One more change gives these rows their bits back. ``frozen`` and ``frozen_rounded`` planned that for whole arrays. Up to
    0.9.0 the digest was another hash, so a change is added in any case: nodes compute only the digest of the latest version.
    """
    fields: dict[str, Any] = {**state[_CHECKSUMS], "format": 3}
    fields.pop("frozen", None)
    fields.pop("frozen_rounded", None)
    if _VERSION in state:
        known: dict[str, Any] = dict(state[_VERSION])
        replica = upgraded_replica(read_snapshot(state.array_records[_REPLICA], known["version"]), known)
        known.pop("dtypes", None)
        changed = _unrounding(replica, model) if fields.get("rounded_at") else {}
        if replica.version and not changed and not known["digests"][-1].startswith(DIGEST_MARK):
            smallest = min(replica.values, key=lambda name: replica.values[name].nbytes)
            changed = {smallest: replica.values[smallest]}
        if changed:
            replica = replica.after(changed)
            change = {name: Replaced(values) for name, values in changed.items()}
            state.array_records[_CHANGES].update(change_record(change, replica.version))
            known["version"] = replica.version
            known["known"] = [*known["known"], replica.version]
            known["digests"] = [*known["digests"], replica.digest]
        _forget_unreadable_changes(state, known)
        state[_REPLICA] = snapshot_record(replica)
        state[_VERSION] = ConfigRecord(known)
        fields["changed_at"] = [replica.version] * len(replica.values)
    state[_CHECKSUMS] = ConfigRecord(fields)


def _forget_unreadable_changes(state: RecordDict, known: dict[str, Any]) -> None:
    """Forget the changes up to the last that held rounded values or their lower bits. A node that lacks one gets the model."""
    changes = state.array_records[_CHANGES]
    versions = {label: int(label.partition(":")[0]) for label in changes}
    unreadable = [label for label, array in changes.items() if array.stype == _ROUNDED and array.data != ALL_ROWS]
    if not unreadable:
        return
    last = max(versions[label] for label in unreadable)
    state[_CHANGES] = ArrayRecord({label: array for label, array in changes.items() if versions[label] > last})
    digests = {version: digest for version, digest in zip(known["known"], known["digests"], strict=True) if version >= last}
    known["known"] = [*digests]
    known["digests"] = [*digests.values()]


def _unrounding(replica: Replica, model: ArrayRecord) -> dict[str, Values]:
    """Return the arrays in which a replica holds rows of the model rounded, with these rows restored."""
    change = {}
    for name, values in wire.npy.shared_model(model).views.items():
        copy = replica.values.get(name)
        if copy is None or (copy.shape, copy.dtype) != (values.shape, values.dtype):
            continue
        if dtype_name(values.dtype) not in DTYPE_NAMES or not values.size:
            continue
        is_rounded = as_rows(nearest(values) == copy).all(axis=1) & as_rows(values != copy).any(axis=1)
        if is_rounded.any():
            restored = np.where(np.reshape(is_rounded, (-1, 1)), as_rows(values), as_rows(copy))
            change[name] = restored.reshape(values.shape)
    return change


def _fingerprints(crcs: Sequence[int], model: ArrayRecord) -> list[int]:
    """Replace the CRC-32 that releases up to 0.9.0 kept of each array of the model that was last sent.

    They only tell which arrays of the checkpoint's model have changed since. Those get zero, which is no array's fingerprint.
    """
    fingerprints = []
    for crc, tensor in zip(crcs, wire.shared_tensors(model).values(), strict=False):
        is_unchanged = zlib.crc32(values_in_bytes(tensor.reshape(-1))) == crc
        fingerprints.append(fingerprint(tensor) if is_unchanged else 0)
    return fingerprints


def _upgraded_bits(record: ConfigRecord) -> ConfigRecord:
    """Convert the record of release 0.8.0, which had one share ``undone`` for all ``folded`` arrays.

    ``folds``, ``phase`` and ``step`` describe the last step in a subspace that no later update can be compared with.
    """
    shares = dict.fromkeys(cast("list[str]", record.get("folded", [])), record["undone"])
    return ConfigRecord({"most_folds": record["most_folds"], "rate": json.dumps({"undone_shares": shares})})


def _has_former_payloads(state: RecordDict, name: str) -> bool:
    return any(array.stype in _CONVERSIONS for array in state.array_records.get(name, ArrayRecord()).values())


def _upgraded_arrays(arrays: ArrayRecord, shapes: Sequence[tuple[int, ...]]) -> ArrayRecord:
    upgraded = arrays.copy()
    for name, array in arrays.items():
        if array.stype in _CONVERSIONS:
            upgraded[name] = _CONVERSIONS[array.stype](array, shapes)
    return upgraded

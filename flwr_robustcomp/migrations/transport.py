"""Conversion of what a checkpoint holds of the traffic with the nodes: the downlink, the bits, and the last updates."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.coding.values import values_in_bytes
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import DTYPE_NAMES
from flwr_robustcomp.migrations.payloads import ARRAYWISE_2, MASKED_DRIVE, unmasked_drive, upgraded_arraywise
from flwr_robustcomp.wire.downlink.records import change_record, read_snapshot, snapshot_record
from flwr_robustcomp.wire.downlink.replica import Replaced, Replica, fingerprint
from flwr_robustcomp.wire.rounded import as_rows, nearest

__all__ = ["upgrade_transport"]

_NODES = "robustcomp.downlink.nodes"
_CHECKSUMS = "robustcomp.downlink.checksums"
_CHANGES = "robustcomp.downlink.changes"
_REPLICA = "robustcomp.downlink.replica"
_VERSION = "robustcomp.downlink.version"
_BITS = "robustcomp.bits"
_UPDATES = "robustcomp.stage.comparison.updates"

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
    if _NODES in configs and "format" not in configs[_NODES]:
        state[_NODES] = _upgraded_nodes(configs[_NODES])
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
    """Convert the nodes' record of releases up to 0.10.0.

    The ``older`` nodes got the dense model, and still do until they name a release that reads the packed one. ``unfolded``
    listed the nodes that could not read folded changes, as none can be that still trains.
    """
    fields: dict[str, Any] = {"rounded_for": [], **record, "format": 2}
    fields["needs_dense"] = fields.pop("older", [])
    fields.pop("unfolded", None)
    return ConfigRecord(fields)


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

    One more change gives these rows their bits back. ``frozen`` and ``frozen_rounded`` planned that for whole arrays.
    """
    fields: dict[str, Any] = {**state[_CHECKSUMS], "format": 3}
    fields.pop("frozen", None)
    fields.pop("frozen_rounded", None)
    if _VERSION in state:
        known: dict[str, Any] = {"dtypes": [], **state[_VERSION]}
        replica = read_snapshot(state.array_records[_REPLICA], known["version"], known["dtypes"])
        if fields.get("rounded_at") and (change := _unrounding(replica, model)):
            replica = replica.after(change)
            state[_REPLICA] = snapshot_record(replica)
            state.array_records[_CHANGES].update(change_record(change, replica.version))
            known["version"] = replica.version
            known["known"] = [*known["known"], replica.version]
            known["digests"] = [*known["digests"], replica.fast_digest]
            state[_VERSION] = ConfigRecord(known)
        fields["changed_at"] = [replica.version] * len(replica.values)
    state[_CHECKSUMS] = ConfigRecord(fields)


def _unrounding(replica: Replica, model: ArrayRecord) -> dict[str, Replaced]:
    """Return the change that restores the rows which a replica holds as the model's, rounded."""
    change = {}
    for name, values in wire.npy.shared_model(model).views.items():
        copy = replica.values.get(name)
        if copy is None or (copy.shape, copy.dtype) != (values.shape, values.dtype):
            continue
        if replica.dtypes[name] not in DTYPE_NAMES or not values.size:
            continue
        is_rounded = as_rows(nearest(values) == copy).all(axis=1) & as_rows(values != copy).any(axis=1)
        if is_rounded.any():
            restored = np.where(np.reshape(is_rounded, (-1, 1)), as_rows(values), as_rows(copy))
            change[name] = Replaced(restored.reshape(values.shape), replica.dtypes[name])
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

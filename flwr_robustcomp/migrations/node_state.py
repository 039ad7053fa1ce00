"""Conversion of what a node of an earlier release kept in `Context.state`, as it is read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from flwr.app import Array, ConfigRecord

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.coding.values import narrowed
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.compressors.payload import DTYPE_NAMES
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.migrations.payloads import (
    ARRAYWISE_2,
    MASKED_DRIVE,
    is_drawn_by_keys,
    upgraded_arraywise,
    upgraded_masked_drive,
    upgraded_random_k,
)
from flwr_robustcomp.wire.downlink.replica import Replica
from flwr_robustcomp.wire.packed import IDENTITY


def upgraded_replica_record(record: object) -> object:
    """Return the record that describes a node's replica in format 2, without the ``dtypes`` that `upgraded_replica` reads."""
    if not isinstance(record, ConfigRecord) or not (record.get("format") == 1 or "dtypes" in record):
        return record
    fields = {name: value for name, value in record.items() if name != "dtypes"}
    if fields.get("format") == 1:
        fields["format"] = 2
    return ConfigRecord(fields)


def upgraded_replica(replica: Replica, record: Mapping[str, Any]) -> Replica:
    """Return a stored replica in the model's dtypes; `WireError` if the ``record`` that describes it does not fit.

    Up to 0.9.0, half types were stored as float32, and the record had the ``dtypes`` of the model's floating arrays.
    """
    dtypes = record.get("dtypes")
    if not dtypes:
        return replica
    if not isinstance(dtypes, list) or len(dtypes) != len(replica.values):
        raise WireError(f"dtypes must be {len(replica.values)} names")
    values = dict(replica.values)
    for name, dtype in zip(replica.values, dtypes, strict=True):
        if dtype in DTYPE_NAMES:
            values[name] = narrowed(values[name], dtype)
    return Replica(replica.version, values)


def upgraded_update(array: Array, span: Span, shapes: Sequence[tuple[int, ...]]) -> tuple[Array, Span]:
    """Return an update from which a node rebuilds its EF21 estimate, and the span whose compressor reads it.

    ``span`` has today's compressor, and ``shapes`` are those of the model's compressed arrays.
    """
    if array.stype == ARRAYWISE_2:
        return upgraded_arraywise(array, shapes), span
    if is_drawn_by_keys(array):
        return upgraded_random_k(array), replace(span, compressor=IDENTITY)
    if array.stype == MASKED_DRIVE:
        return upgraded_masked_drive(array, shapes), replace(span, compressor=IDENTITY)
    if array.stype == "robustcomp/drive/1" and span.compressor.name == "arraywise":  # sent where the offer was missing
        return array, replace(span, compressor=wire.compressor_of(array))
    return array, span

"""Conversion of what a node of an earlier release kept in `Context.state`, as it is read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from flwr.app import Array, ConfigRecord

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.migrations.payloads import (
    ARRAYWISE_2,
    MASKED_DRIVE,
    is_drawn_by_keys,
    upgraded_arraywise,
    upgraded_masked_drive,
    upgraded_random_k,
)
from flwr_robustcomp.wire.packed import IDENTITY

__all__ = ["upgraded_replica_record", "upgraded_update"]


def upgraded_replica_record(record: object) -> object:
    """Return the record that describes a node's replica in format 2.

    Up to 0.9.0, format 1 stored every half type as float32. Format 2 allows that too, so the arrays stay as they are.
    """
    if isinstance(record, ConfigRecord) and record.get("format") == 1:
        return ConfigRecord({**record, "format": 2})
    return record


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

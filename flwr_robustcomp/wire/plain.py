"""Flower's records as built-in values, for a state dict that names no class."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

__all__ = ["fields_of", "from_plain", "to_plain"]


def fields_of(array: Array) -> tuple[str, tuple[int, ...], str, bytes]:
    """Return an Array's dtype, shape, stype and bytes."""
    return array.dtype, tuple(array.shape), array.stype, array.data


def to_plain(records: RecordDict) -> dict[str, Any]:
    """Return the records by kind and name. An Array becomes its fields."""
    return {
        "arrays": {
            name: {key: fields_of(array) for key, array in record.items()} for name, record in records.array_records.items()
        },
        "configs": {name: dict(record) for name, record in records.config_records.items()},
        "metrics": {name: dict(record) for name, record in records.metric_records.items()},
    }


def from_plain(plain: Mapping[str, Any]) -> RecordDict:
    """Return the records that `to_plain` was given."""
    records = RecordDict()
    for name, arrays in plain["arrays"].items():
        records[name] = ArrayRecord({key: Array(*fields) for key, fields in arrays.items()})
    for name, values in plain["configs"].items():
        records[name] = ConfigRecord(values)
    for name, values in plain["metrics"].items():
        records[name] = MetricRecord(values)
    return records

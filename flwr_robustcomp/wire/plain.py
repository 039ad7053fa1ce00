"""Flower's Arrays and records as built-in values, and an `Array` built from its fields without its checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict


def array_of(dtype: str, shape: tuple[int, ...], stype: str, data: bytes, kind: type[Array] = Array) -> Array:
    """Return an Array with these fields, which must have exactly these types."""
    array = object.__new__(kind)
    put = object.__setattr__  # `vars` would give each Array a dictionary, and the garbage collector twice the work
    put(array, "dtype", dtype)
    put(array, "shape", shape)
    put(array, "stype", stype)
    put(array, "data", data)
    return array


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

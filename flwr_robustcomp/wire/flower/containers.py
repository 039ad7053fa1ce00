"""Flower's records, built and copied without repeating its checks on values that are known to pass them.

Flower checks every entry each time that it is put into a record, and its constructors and views such as ``array_records`` put
in all of them again. That takes longer than to compress a small array.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping, MutableMapping
from typing import Any, TypeVar

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from flwr_robustcomp.wire.plain import array_of, fields_of

T = TypeVar("T")
Record = TypeVar("Record", bound=ArrayRecord | ConfigRecord | MetricRecord)
Container = TypeVar("Container", bound=ArrayRecord | ConfigRecord | MetricRecord | RecordDict)

_NO_ARRAYS, _NO_CONFIG, _NO_CONTENT = ArrayRecord(), ConfigRecord(), RecordDict()


def record_of(arrays: Iterable[tuple[str, Array]], empty: ArrayRecord = _NO_ARRAYS) -> ArrayRecord:
    """Return an ArrayRecord of these very Arrays, given with their names. It has the class of the ``empty`` one."""
    return _with_entries(empty, arrays)


def config_of(values: Mapping[str, Any]) -> ConfigRecord:
    """Return a ConfigRecord of values that one can hold, such as those of another."""
    return _with_entries(_NO_CONFIG, values.items())


def content_of(records: Mapping[str, ArrayRecord | ConfigRecord | MetricRecord]) -> RecordDict:
    """Return a message's content with these very records."""
    return _with_entries(_NO_CONTENT, records.items())


def records_in(content: RecordDict, kind: type[Record]) -> dict[str, Record]:
    """Return the records of one kind by their keys, in a new dictionary.

    Each of Flower's own views refers to itself, and so keeps the content's model alive until Python collects cycles.
    """
    return {key: record for key, record in content.items() if isinstance(record, kind)}


def config_in(content: RecordDict, key: str) -> dict[str, Any]:
    """Return the values of the ConfigRecord under a key, in a new dictionary. It is empty if there is no such record."""
    record = content[key] if key in content else None
    return dict(record.items()) if isinstance(record, ConfigRecord) else {}


def private_copy(content: RecordDict) -> RecordDict:
    """Copy the containers of a message's content, so that one node's changes are invisible to other nodes.

    The Arrays' immutable bytes are shared, because copying a model for each node is what makes Flower's simulation slow.
    """
    return _with_entries(content, [(key, private_record(record)) for key, record in content.items()])


def private_record(record: Record) -> Record:
    """Like `private_copy`, for one record."""
    if isinstance(record, ArrayRecord):
        return _with_entries(record, zip(record, map(_private_array, record.values()), strict=True))
    return _with_entries(record, [(name, list(value)) for name, value in record.items() if isinstance(value, list)])


def _private_array(array: Array) -> Array:
    return array_of(*fields_of(array)) if type(array) is Array else copy.copy(array)


def shallow_copy(original: T) -> T:
    """Return what `copy.copy` does for an object of a plain class, without going through the slower pickle protocol."""
    other = object.__new__(type(original))
    vars(other).update(vars(original))
    return other


def _with_entries(container: Container, entries: Iterable[tuple[str, Any]]) -> Container:
    """Return a shallow copy of a container, with some entries added or replaced."""
    copied = container.copy()
    behind = vars(copied).get("_data")  # the dict behind it, which checks nothing
    target: MutableMapping[str, Any] = behind if isinstance(behind, dict) else copied
    target.update(entries)
    return copied  # type: ignore[return-value]

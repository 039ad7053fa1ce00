"""Bundles: all Arrays of a record serialised as one Array, because Flower makes two network requests per Array.

    4 bytes: the length of the index | the index, as JSON | the bytes of each Array, end to end

The index lists ``[name, dtype, shape, stype, length]`` in the record's order. Safetensors has no fields for that order or for
the stypes, so it would need the same index.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Sequence
from typing import Annotated

from flwr.app import Array, ArrayRecord
from pydantic import Field, TypeAdapter, ValidationError

from flwr_robustcomp.errors import WireError

__all__ = ["STYPE", "Entry", "entries_of", "index_size", "is_bundle", "join", "read", "record_of", "write"]

STYPE = "robustcomp/bundle/1"

_NAME = "robustcomp.bundle"
"""Name of the single Array that carries all of a record's Arrays when they are sent as one (a bundle)."""

Entry = tuple[str, str, tuple[int, ...], str, bytes]
"""An Array's name, dtype, shape, stype and bytes."""

_Count = Annotated[int, Field(ge=0, lt=2**63)]
_INDEX = TypeAdapter(list[tuple[str, str, tuple[_Count, ...], str, _Count]])
_LENGTH = struct.Struct("<I")


def entries_of(record: ArrayRecord) -> list[Entry]:
    """Return the name, dtype, shape, stype and bytes of each Array in a record; no bytes are copied."""
    return [(name, array.dtype, tuple(array.shape), array.stype, array.data) for name, array in record.items()]


def join(entries: Sequence[Entry]) -> bytes:
    """Serialise many Arrays' fields as one byte string (a bundle): the length of a JSON index, the index, and all the data."""
    index = json.dumps([(*fields, len(data)) for *fields, data in entries], separators=(",", ":")).encode()
    return b"".join([_LENGTH.pack(len(index)), index, *(entry[-1] for entry in entries)])


def record_of(data: bytes) -> ArrayRecord:
    """Wrap the bytes of a bundle (many Arrays serialised together) in an ArrayRecord with a single Array."""
    return ArrayRecord({_NAME: Array("uint8", (len(data),), STYPE, data)})


def write(entries: Sequence[Entry]) -> ArrayRecord:
    """Serialise many Arrays, given by their fields, into an ArrayRecord with a single Array (a bundle)."""
    return record_of(join(entries))


def is_bundle(record: ArrayRecord) -> bool:
    """Whether a record has the Array name that marks a bundle (many Arrays sent as one); its content is not validated."""
    return _NAME in record


def index_size(record: ArrayRecord) -> int:
    """Return the size in bytes of the JSON index that lists a bundle's Arrays, unparsed; `WireError` for an invalid bundle."""
    array = record[_NAME]
    if len(record) != 1 or (array.stype, array.dtype, tuple(array.shape)) != (STYPE, "uint8", (len(array.data),)):
        raise WireError(f"a bundle must be one vector of bytes of stype {STYPE!r}, got {len(record)} of {array.stype[:64]!r}")
    if len(array.data) < _LENGTH.size or (size := _LENGTH.unpack_from(array.data)[0]) > len(array.data) - _LENGTH.size:
        raise WireError(f"a bundle must hold its whole index, got {len(array.data)} bytes")
    return int(size)


def read(record: ArrayRecord, largest_index: float = math.inf) -> ArrayRecord:
    """Split a bundle (many Arrays sent as one) back into its Arrays, which together never exceed it in size.

    Raises `WireError` if it is malformed, or if its JSON index of the Arrays exceeds ``largest_index`` bytes.
    """
    size, data = index_size(record), record[_NAME].data
    if size > largest_index:
        raise WireError(f"the index of a bundle may have at most {largest_index:.0f} bytes, got {size}")
    start = _LENGTH.size + size
    try:
        index = _INDEX.validate_json(data[_LENGTH.size : start], strict=True)
    except ValidationError:
        raise WireError("the index of a bundle must be a JSON list of [name, dtype, shape, stype, length]") from None
    if (total := start + sum(entry[-1] for entry in index)) != len(data):
        raise WireError(f"a bundle must have the {total} bytes that its index says, got {len(data)}")
    arrays = ArrayRecord()
    for name, dtype, shape, stype, length in index:
        if name in arrays or name == _NAME:
            raise WireError(f"a bundle must hold each array once, and no bundle, got {name[:64]!r}")
        arrays[name], start = Array(dtype, shape, stype, data[start : start + length]), start + length
    return arrays

"""Bundles: all Arrays of a record sent as one Array, because Flower makes two network requests per Array.

    4 bytes: the length of the index | the index, as JSON | the bytes of each Array, end to end

The index lists ``[name, dtype, shape, stype, length]`` in the record's order. Safetensors has no fields for that order or for
the stypes, so it would need the same index.

The server announces bundle support in its message (`wire.offer`). A node then bundles its reply and adds the record `READS`.
The server bundles compressed models from the first message on, and other models once it has seen that record.
"""

from __future__ import annotations

import json
import math
import struct
from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Any

from flwr.app import Array, ArrayRecord, RecordDict
from pydantic import Field, TypeAdapter, ValidationError

from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import offer
from flwr_robustcomp.wire.downlink.records import HEADER
from flwr_robustcomp.wire.flower import containers
from flwr_robustcomp.wire.flower.containers import content_of, records_in
from flwr_robustcomp.wire.flower.records import SentAs, can_substitute
from flwr_robustcomp.wire.plain import array_of, fields_of

STYPE = "robustcomp/bundle/1"

READS = "robustcomp.reads-bundles"
"""Name of the empty ConfigRecord by which a node tells the server that it can read bundles."""

FEWEST = 3
"""The smallest number of arrays in a record for which sending them as one Array (a bundle) saves network requests."""

_NAME = "robustcomp.bundle"
"""Name of the single Array that carries all of a record's Arrays when they are sent as one (a bundle)."""

Entry = tuple[str, str, tuple[int, ...], str, bytes]
"""An Array's name, dtype, shape, stype and bytes."""

_Count = Annotated[int, Field(ge=0, lt=2**63)]
_INDEX = TypeAdapter(list[tuple[str, str, tuple[_Count, ...], str, _Count]])
_LENGTH = struct.Struct("<I")


def entries_of(record: ArrayRecord) -> list[Entry]:
    """Return the name, dtype, shape, stype and bytes of each Array in a record; no bytes are copied."""
    return [(name, *fields_of(array)) for name, array in record.items()]


def join(entries: Sequence[Entry]) -> bytes:
    """Serialise many Arrays' fields as one byte string (a bundle): the length of a JSON index, the index, and all the data."""
    index = json.dumps([(*fields, len(data)) for *fields, data in entries], separators=(",", ":")).encode()
    return b"".join([_LENGTH.pack(len(index)), index, *(entry[-1] for entry in entries)])


def record_of(data: bytes) -> ArrayRecord:
    """Wrap the bytes of a bundle in an ArrayRecord with a single Array."""
    return containers.record_of([(_NAME, Array("uint8", (len(data),), STYPE, data))])


def write(entries: Sequence[Entry]) -> ArrayRecord:
    """Serialise many Arrays, given by their fields, into an ArrayRecord with a single Array (a bundle)."""
    return record_of(join(entries))


def is_bundle(record: ArrayRecord) -> bool:
    """Whether a record has the Array name that marks a bundle; its content is not validated."""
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
    """Split a bundle back into its Arrays, which together never exceed it in size.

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
    arrays = {}
    for name, dtype, shape, stype, length in index:
        if name in arrays or name == _NAME:
            raise WireError(f"a bundle must hold each array once, and no bundle, got {name[:64]!r}")
        arrays[name], start = array_of(dtype, shape, stype, data[start : start + length]), start + length
    return containers.record_of(arrays.items())


class Bundled(SentAs):
    """An ArrayRecord that Flower sends as one Array (a bundle), while mods and Grid wrappers still see the separate arrays."""

    def sent(self) -> ArrayRecord:
        """Return the record to send, with all arrays joined into one. It is cached until an array changes."""
        entries, kept = entries_of(self), vars(self)
        if kept.get("_entries") != entries:
            kept.update(_entries=entries, _bundle=write(entries))
        record: ArrayRecord = kept["_bundle"]
        return record

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the separate arrays, without the cached copy that joins them for sending."""
        return type(self), (dict(self),)


_NO_ARRAYS = Bundled()


def saves_requests(content: RecordDict) -> bool:
    """Whether a message has an ArrayRecord with so many arrays that sending them as one saves network requests."""
    return any(len(record) >= FEWEST and isinstance(record, ArrayRecord) for record in content.values())


def bundled(content: RecordDict, made: dict[int, ArrayRecord] | None = None) -> RecordDict:
    """Return the content with each ArrayRecord of at least `FEWEST` arrays set to travel as one Array (a bundle).

    ``made`` caches the results by ``id(record)``, so that messages which share a record also share its bundle.
    """
    made, other = {} if made is None else made, dict(content.items())
    for key, record in records_in(content, ArrayRecord).items():
        if len(record) >= FEWEST and can_substitute():
            if id(record) not in made:
                copies = ((name, array_of(*fields_of(array))) for name, array in record.items())
                made[id(record)] = containers.record_of(copies, _NO_ARRAYS)
            other[key] = made[id(record)]
    return content_of(other)


def offering(contents: Sequence[tuple[RecordDict, bool]]) -> list[RecordDict]:
    """Return each outgoing content with a note that the server can read bundles.

    The bool beside a content says whether to send its own Arrays as a bundle. Uncompressed models that share most of their
    bytes, such as per-node models with a common backbone, are never bundled, because Flower uploads equal arrays only once. A
    content that several messages share remains one object.
    """
    dense = {
        id(r): r
        for content, wanted in contents
        if wanted and HEADER not in content
        for r in records_in(content, ArrayRecord).values()
    }
    pieces = {key: [(entry[0], len(entry[-1]), entry[-1][-64:]) for entry in entries_of(r)] for key, r in dense.items()}
    count = Counter(piece for listed in pieces.values() for piece in listed)
    made = {key: dense[key] for key, listed in pieces.items() if sum(p[1] if count[p] > 1 else -p[1] for p in listed) > 0}
    distinct = {(id(content), wanted): content for content, wanted in contents}
    ready = {key: offer.with_offer(bundled(c, made) if key[1] else c, {offer.BUNDLES: 1}) for key, c in distinct.items()}
    return [ready[id(content), wanted] for content, wanted in contents]


def has_bundles(content: RecordDict) -> bool:
    """Whether `unbundled` has anything to split."""
    return any(isinstance(r, ArrayRecord) and (is_bundle(r) or isinstance(r, Bundled)) for r in content.values())


def unbundled(content: RecordDict, largest_index: float = math.inf) -> RecordDict:
    """Return the content with each bundle split back into an ArrayRecord of separate Arrays.

    Raises `WireError` for a malformed bundle, or if the bundles' tables of contents together exceed ``largest_index`` bytes.
    """
    other = dict(content.items())
    for key, record in records_in(content, ArrayRecord).items():
        if isinstance(record, Bundled):
            other[key] = containers.record_of(record.items())
        elif is_bundle(record):
            other[key] = read(record, largest_index)
            largest_index -= index_size(record)
    return content_of(other)

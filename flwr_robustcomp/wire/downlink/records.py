"""The downlink's message records: serialisation and validation.

The server replaces the model's Arrays with compressed ones, and describes them in a `HEADER` record. The node's reply either
has a `HELD` record with the model version that it now holds, or is just a `RESEND` record. Both sides distrust all input.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Literal, Self

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict
from pydantic import Field

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.coding.values import Values
from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.kernels.library import each_array
from flwr_robustcomp.wire import npy
from flwr_robustcomp.wire.downlink.config import Form
from flwr_robustcomp.wire.downlink.replica import Added, Change, Part, Replica, Rounded, plus
from flwr_robustcomp.wire.flower.containers import config_in, records_in
from flwr_robustcomp.wire.flower.records import SentAs
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.packed import unpack_values
from flwr_robustcomp.wire.typed_record import TypedRecord

HEADER = "robustcomp.downlink"
"""Name of the ConfigRecord in a server's message that says how the model is encoded (a `Header`)."""

HELD = "robustcomp.replica"
"""Name of the ConfigRecord with the version of a node's copy of the model, in its reply and in its stored state."""

RESEND = "robustcomp.resend"
"""Name of the ConfigRecord with which a node asks for the model again, in a form that it can decode."""

UNPACKED = " (raised after the model was unpacked)"
"""Suffix that the client mod adds to an app's errors, so the server knows that a missing mod did not cause them."""

_AT_ONCE = 1 << 20
"""A node decodes small arrays together, up to so many bytes."""

Version = Annotated[int, Field(ge=0, lt=2**32)]
"""The version number of the model copy that server and nodes share. It also seeds the random rotation, hence 32 bits."""

Digest = Annotated[str, Field(max_length=16)]
"""The hash of one version of the shared model copy; empty for version 0, which has no content."""


Names = Annotated[tuple[str, ...], Field(strict=False)]
"""A tuple of strings that also accepts a list, since Flower's records hold no tuples."""


class Held(TypedRecord):
    """Identifies a node's copy of the model (its replica) by version number and hash; version 0 means that it has none.

    Examples
    --------
    >>> from flwr_robustcomp.wire.downlink.records import Held
    >>> Held.read(Held(version=3, digest="00ff00ff00ff00ff").record()).version
    3
    """

    version: Version = 0
    digest: Digest = ""

    @property
    def held(self) -> Held:
        """The version and digest, without the fields of a subclass."""
        return Held(version=self.version, digest=self.digest)

    def __str__(self) -> str:
        return f"version {self.version} ({self.digest})" if self.version else "no version"


NOTHING = Held()
"""The version and hash that stand for a node holding no copy of the model."""


class Resend(Held):
    """A node's request for a resend: the model version that it holds, and why it could not decode the message."""

    why: Annotated[str, Field(max_length=200)] = ""
    lacks: Names = ()  # the digests of the message's references that it could not find


class Acknowledgement(Held):
    """A reply's word on the version that its node now holds."""

    format: Literal[3] = 3  # of the `Header` that the node reads


class Kept(Held):
    """The version and hash that a node stores with its replica."""

    format: Literal[2] = 2


class Header(TypedRecord):
    """Describes the model in a server's message: its encoding, and the node's model version before and after decoding."""

    format: Literal[3] = 3
    form: Annotated[Form, Field(strict=False)]
    key: str  # of the model's ArrayRecord
    base: Version = 0  # the replica version needed for decoding, or the oldest for a whole model; 0 for none
    base_digest: Digest = ""
    version: Version = 0  # the version after decoding
    digest: Digest = ""

    @classmethod
    def between(cls, key: str, base: Held, target: Held) -> Self:
        """Return the header for diffs from model version ``base`` to ``target``, sent in the ArrayRecord ``key``."""
        versions = {"base": base.version, "base_digest": base.digest, "version": target.version, "digest": target.digest}
        return cls(form=Form.REPLICA, key=key, **versions)  # type: ignore[arg-type]

    @property
    def source(self) -> Held:
        """The model version that the node must already hold to decode the message; version 0 if it needs none."""
        return Held(version=self.base, digest=self.base_digest)

    @property
    def target(self) -> Held:
        """The model version that the node holds after decoding."""
        return Held(version=self.version, digest=self.digest)


# -- written by the server ------------------------------------------------------------------------------------------------


def change_record(change: Change, version: int) -> ArrayRecord:
    """Serialise the change that makes a ``version``, as one Array per changed array, named ``<version>:<name>``."""
    arrays = each_array(lambda name: _array_of(change[name]), change)
    return record_of((f"{version}:{name}", array) for name, array in arrays.items())


def _array_of(part: Part) -> Array:
    if isinstance(part, Added):
        packed = wire.pack(part.payload, part.compressor)
        packed = wire.zeros.attached(packed, part.untouched, wire.zeros.UNTOUCHED_FORMAT)
        return wire.zeros.attached(packed, part.zeros, wire.zeros.FORMAT)
    if isinstance(part, Rounded):
        return wire.rounded.write(part.shape, dtype_name(part.values.dtype), part.rows)
    return npy.write(stored_of(part.values))


def stored_of(values: Values) -> npy.Stored:
    """Return an array of the replica as a dense Array holds it."""
    return npy.Stored.of(values, dtype_name(values.dtype))


def whole_array(values: Values) -> Array:
    """Serialise an array without loss, for a node that lacks it."""
    stored = stored_of(values)
    deflated = wire.deflated.encode(stored) if values.size > SMALL_ARRAY else None
    return deflated or npy.write(stored)


def snapshot_record(replica: Replica) -> ArrayRecord:
    """Serialise the replica as dense Arrays."""
    return record_of((name, npy.write(stored_of(values))) for name, values in replica.values.items())


def array_bytes(content: RecordDict | ArrayRecord) -> int:
    """Return the bytes of Array data in a message's content, or in one record."""
    records = [content] if isinstance(content, ArrayRecord) else records_in(content, ArrayRecord).values()
    return sum(len(array.data) for record in records for array in record.values())


def objects_of(content: RecordDict) -> int:
    """Count the network requests in which Flower transfers a message's arrays: one per Array, plus one per 5 MiB chunk.

    A record whose arrays travel joined into one counts as a single Array.
    """
    sizes = []
    for record in records_in(content, ArrayRecord).values():
        sizes += [array_bytes(record)] if isinstance(record, SentAs) else [len(array.data) for array in record.values()]
    return sum(1 - size // -(5 << 20) for size in sizes)


def shares_data(one: ArrayRecord, other: ArrayRecord) -> bool:
    """Whether two records share the same byte objects under the same names; equal copies do not count."""
    if one is other:
        return True
    return [*one] == [*other] and all(a.data is b.data for a, b in zip(one.values(), other.values(), strict=True))


def arrays_digest(arrays: ArrayRecord) -> str:
    """Return a hash of a model's arrays, compressed or dense, as 16 hexadecimal digits."""
    digest = hashlib.blake2b(digest_size=8)
    for name, array in arrays.items():
        digest.update(f"\0{name}\0{array.stype}\0{array.dtype}\0{tuple(array.shape)}\0{len(array.data)}\0".encode())
        digest.update(array.data)
    return digest.hexdigest()


# -- read by the node -----------------------------------------------------------------------------------------------------


def has_downlink(content: RecordDict) -> bool:
    """Whether a message has a compressed model, or a dense one that the node is asked to keep."""
    return HEADER in content or wire.offer.KEEP in config_in(content, wire.ROUND_RECORD)


def read_changes(arrays: Mapping[str, Array], header: Header) -> list[dict[str, Array]]:
    """Split a message's Arrays into one model diff per version, oldest first; `WireError` for a stray or missing version."""
    first, last = header.base + 1, header.version
    if not 0 <= last + 1 - first <= len(arrays):  # no change is empty, so the number of Arrays bounds the number of changes
        raise WireError(f"version must be {first - 1} to {first - 1 + len(arrays)}, got {last}")
    changes: list[dict[str, Array]] = [{} for _ in range(first, last + 1)]
    for label, array in arrays.items():
        number, mark, name = label.partition(":")
        if not mark or not number.isascii() or not number.isdecimal() or len(number) > 10 or not first <= int(number) <= last:
            raise WireError(f"an array must be of version {first} to {last}, got {label[:64]!r}")
        changes[int(number) - first][name] = array
    if not all(changes):
        raise WireError(f"every version from {first} to {last} must have an array")
    return changes


def read_change(arrays: Mapping[str, Array], replica: Replica) -> Replica:
    """Validate an untrusted change, and return the ``replica`` with it applied; else `WireError`.

    For an empty replica, shapes and dtypes come from the Arrays. These must then be dense or deflated, so that the received
    bytes bound the allocation.
    """
    return replica.after({name: _changed_values(array, replica.values.get(name)) for name, array in arrays.items()})


def _changed_values(array: Array, old: Values | None) -> Values:
    """Return what an untrusted Array makes of the ``old`` values, if there are any; `WireError` if it is malformed."""
    array, zeros = wire.zeros.detached(array, wire.zeros.FORMAT)
    array, untouched = wire.zeros.detached(array, wire.zeros.UNTOUCHED_FORMAT)
    is_bare = zeros is None and untouched is None
    if array.stype == wire.deflated.STYPE and is_bare:
        return wire.deflated.decode(array).view
    if array.stype in wire.rounded.STYPES and is_bare:
        return wire.rounded.read(array, old)
    if not wire.is_packed(array) and is_bare:
        stored = npy.read(array) if old is None else npy.read(array, old.shape, dtype_name(old.dtype))
        return stored.view
    if old is None or not old.size or dtype_name(old.dtype) not in DTYPE_NAMES:
        raise WireError(f"only a floating array that the node holds takes a change by {array.stype[:64]!r}")
    compressor = wire.compressor_of(array)
    if type(compressor) is not Arraywise:
        raise WireError(f"a model is not sent by {compressor.codec!r}")
    return plus(old, unpack_values(array, compressor, old.shape, dtype_name(old.dtype)), zeros, untouched)


def arrays_after(changes: Sequence[Mapping[str, Array]], replica: Replica) -> Iterator[Replica]:
    """Apply untrusted changes as `read_change` does, but yield the result a few arrays at a time, in the model's order."""
    names = replica.values.keys() if replica.version or not changes else changes[0].keys()
    for change in changes:
        for name in change.keys() - names:
            raise WireError(f"the replica has no array {name[:64]!r}")
    known = replica.values if replica.version else {}
    for group in _groups({name: known[name].nbytes if known else len(changes[0][name].data) for name in names}):
        part = Replica.empty()
        if known:
            part = Replica(replica.version, {name: known[name] for name in group})
        for change in changes:
            part = read_change({name: change[name] for name in group if name in change}, part)
        yield part


def _groups(sizes: Mapping[str, int]) -> Iterator[list[str]]:
    """Yield the names of consecutive arrays with up to `_AT_ONCE` bytes together, or that of a larger one by itself."""
    group: list[str] = []
    total = 0
    for name, size in sizes.items():
        if group and total + size > _AT_ONCE:
            yield group
            group, total = [], 0
        group.append(name)
        total += size
    if group:
        yield group


def read_snapshot(arrays: Mapping[str, Array], version: int) -> Replica:
    """Parse dense Arrays, as `snapshot_record` writes them, into a replica; `WireError` if they are malformed."""
    return Replica(version, {name: npy.read(array).view for name, array in arrays.items()})


# -- the app's dtypes ----------------------------------------------------------------------------------------------------

DTYPES_ARRAY = "robustcomp.dtypes"
"""Name of the Array that tells a node which arrays of a packed model were converted to floats, and from which dtypes."""

DTYPES_STYPE = "robustcomp/dtypes/1"

_CONVERTED_DTYPES = (*COMPLEX, *INTEGERS, "longdouble")


def attach_dtypes(arrays: ArrayRecord, app_dtypes: Mapping[str, str]) -> ArrayRecord:
    """Return a packed model with the Array `DTYPES_ARRAY` added; the same record if nothing was converted."""
    if not app_dtypes:
        return arrays
    data = json.dumps(dict(app_dtypes), separators=(",", ":")).encode()
    return record_of([*arrays.items(), (DTYPES_ARRAY, Array("uint8", (len(data),), DTYPES_STYPE, data))])


def detach_dtypes(arrays: ArrayRecord) -> tuple[ArrayRecord, dict[str, str]]:
    """Invert `attach_dtypes` for an untrusted record; `WireError` if the Array is malformed."""
    if DTYPES_ARRAY not in arrays:
        return arrays, {}
    if arrays[DTYPES_ARRAY].stype != DTYPES_STYPE:
        raise WireError(f"stype of {DTYPES_ARRAY} must be {DTYPES_STYPE!r}, got {arrays[DTYPES_ARRAY].stype[:64]!r}")
    try:
        app_dtypes = json.loads(arrays[DTYPES_ARRAY].data)
    except (ValueError, RecursionError) as error:
        raise WireError(f"{DTYPES_ARRAY} must be JSON") from error
    if not isinstance(app_dtypes, dict) or not all(dtype in _CONVERTED_DTYPES for dtype in app_dtypes.values()):
        raise WireError(f"{DTYPES_ARRAY} must map the names of arrays to some of {', '.join(_CONVERTED_DTYPES)}")
    return record_of((name, array) for name, array in arrays.items() if name != DTYPES_ARRAY), app_dtypes


# -- references to initial arrays ----------------------------------------------------------------------------------------

_REFERENCE_STYPE = "robustcomp/reference/1"

_DIGEST_BYTES = 32


def reference_digest(stored: npy.Stored) -> str:
    """Return the SHA-256 of an array's dtype, shape and values, in hexadecimal."""
    digest = hashlib.sha256(f"{stored.dtype}\0{stored.shape}\0".encode())
    digest.update(stored.entries.ravel().view(np.uint8).data)
    return digest.hexdigest()


def write_reference(stored: npy.Stored) -> Array:
    """Return a reference: an Array that names its values by their digest, for a node that already has them."""
    return Array(stored.dtype, stored.shape, _REFERENCE_STYPE, bytes.fromhex(reference_digest(stored)))


def read_reference(array: Array) -> str | None:
    """Return the digest that an untrusted Array names; None if it is no reference."""
    if array.stype != _REFERENCE_STYPE or len(array.data) != _DIGEST_BYTES:
        return None
    return array.data.hex()


def reference_digests(arrays: Mapping[str, Array]) -> dict[str, str]:
    """Return the digests of the references among some Arrays, by their names."""
    digests = {name: read_reference(array) for name, array in arrays.items() if array.stype == _REFERENCE_STYPE}
    return {name: digest for name, digest in digests.items() if digest is not None}


def references_in(content: RecordDict) -> frozenset[str]:
    """Return the digests of the arrays that a message only refers to."""
    records = records_in(content, ArrayRecord).values()
    return frozenset(digest for record in records for digest in reference_digests(record).values())

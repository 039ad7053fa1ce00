"""Serialisation of compressed payloads as packed Flower Arrays.

A packed Array has ``stype = "robustcomp/<codec>/<version>"``, the dtype and shape of the dense tensor, and ``data`` = the
codec's scalars (little-endian, in the order of `Compressor.header`) followed by its body.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

from flwr.app import Array

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.component import find_subclass
from flwr_robustcomp.compressors import COMPRESSORS, Arraywise, Compressor, Identity, Payload
from flwr_robustcomp.compressors.base import Scalars
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.construction import constructing
from flwr_robustcomp.errors import ConfigurationError, WireError
from flwr_robustcomp.wire.plain import array_of

MODEL_ARRAY = "robustcomp.model"
"""Name of the reply's Array that holds the whole model's update when it is compressed as one vector."""

NORM_RECORD = "robustcomp"
"""Name of the ConfigRecord in which a client reports its update's norm before compression (Ghosh et al. 2020, Algorithm 1)."""

IDENTITY = Identity()
"""The identity codec, which serialises dense bfloat16 arrays because NumPy lacks that dtype."""

_struct = functools.cache(struct.Struct)


def norm_key(order: float) -> str:
    """Return the key under which a client reports its update's norm of this order, such as ``"norm-2"`` or ``"norm-inf"``."""
    return f"norm-{order:g}"


def stype_of(compressor: Compressor) -> str:
    """Return the Array stype of a compressor's payloads."""
    return f"robustcomp/{compressor.codec}/{compressor.sent_version}"


def pack(payload: Payload, compressor: Compressor) -> Array:
    """Write a payload as a Flower Array."""
    return array_of(*packed_fields(payload, compressor))


def packed_fields(payload: Payload, compressor: Compressor) -> tuple[str, tuple[int, ...], str, bytes]:
    """Return dtype, shape, stype and data of a payload's Array."""
    compressor, payload = compressor.sent_as(payload)
    data = struct.pack(compressor.header, *payload.scalars) + payload.body
    return dtype_name(payload.dtype), payload.shape, stype_of(compressor), data


def pack_encoded(encoded: tuple[Scalars, bytes], compressor: Arraywise, size: int, dtype: str) -> Array:
    """Write the header scalars and the body of a vector as a Flower Array, without importing torch."""
    scalars, body = encoded
    return array_of(dtype, (size,), stype_of(compressor), struct.pack(compressor.header, *scalars) + body)


def unpack_values(array: Array, compressor: Arraywise, shape: tuple[int, ...], dtype: str) -> Floats:
    """Decompress an untrusted Array to a NumPy vector without importing torch; `WireError` if it is malformed.

    ``compressor`` must be the one that the Array's header names (`compressor_of`); ``shape`` and ``dtype`` are those expected.
    """
    if (array.dtype, tuple(array.shape)) != (dtype, shape):
        raise WireError(f"the array must be {shape} of {dtype}, got {tuple(array.shape)[:8]} of {array.dtype[:32]!r}")
    header = struct.Struct(compressor.header)
    return compressor.decode_values(header.unpack_from(array.data), array.data[header.size :], shape, dtype)


@dataclass(frozen=True)
class PackedReader:
    """Validates and parses untrusted compressed Arrays of one shape and dtype; one reader serves all senders.

    Parameters
    ----------
    compressor : Compressor
        The compressor that the server is configured with.
    shape, dtype : tuple of int, torch.dtype
        The expected shape and dtype, from the server's model.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import L1Sign, wire
    >>> reader = wire.PackedReader(L1Sign(), (2,), torch.float32)
    >>> reader.read(wire.pack(L1Sign().compress(torch.tensor([1.0, -3.0])), L1Sign())).scalars
    (2.0,)
    """

    compressor: Compressor
    shape: tuple[int, ...]
    dtype: torch.dtype

    @functools.cached_property
    def _others(self) -> dict[str, PackedReader]:
        """Readers, by stype, for the other payload formats that the server accepts besides its compressor's own."""
        readers = [PackedReader(other, self.shape, self.dtype) for other in self.compressor.other_forms]
        return {reader._stype: reader for reader in readers}

    @functools.cached_property
    def _stype(self) -> str:
        return stype_of(self.compressor)

    @property
    def _header(self) -> struct.Struct:
        return _struct(self.compressor.header)  # not kept here, since a Struct cannot be pickled

    @functools.cached_property
    def _sizes(self) -> tuple[int, int]:
        """The minimum and maximum size of a valid payload in bytes, with its header."""
        largest = self._header.size + self.compressor.body_size_of(self.shape, self.dtype)
        if self.compressor.exact_size:
            return largest, largest
        return self._header.size, largest

    def read(self, array: Array) -> Payload:
        """Validate an untrusted Array and return its payload, which must be one that the compressor could have produced.

        Anything else, even a non-canonical encoding, raises `WireError`, without allocating more than the announced length.
        """
        if array.stype != self._stype and array.stype in self._others:
            other_form = self._others[array.stype]._parse(array)
            payload = self.compressor.adopted(other_form)
        else:
            payload = self._parse(array)
        self.compressor.check(payload)
        return payload

    def _parse(self, array: Array) -> Payload:
        """Validate an Array's stype, dtype, shape, length and header; return its payload."""
        compressor = self.compressor
        header = self._header
        self._check_frame(array)
        scalars = header.unpack_from(array.data)
        if header.pack(*scalars) != array.data[: header.size]:
            raise WireError("the header is not canonical")  # for example a boolean that is neither 0 nor 1

        body = memoryview(array.data)[header.size :]  # a copy would take longer than all the checks
        payload = Payload(self.shape, self.dtype, scalars, cast("bytes", body))
        sent_as, _ = compressor.sent_as(payload)
        if sent_as is not compressor:
            raise WireError(f"this payload must be sent as {sent_as.codec!r}")
        return payload

    def _check_frame(self, array: Array) -> None:
        """Validate an Array's stype, dtype, shape and length."""
        if array.stype != self._stype:
            named = self.compressor.plain or self.compressor  # users know the compressor inside a wrapper
            fault = f"stype must be {stype_of(named)!r}, got {array.stype[:64]!r}"
            if array.stype.startswith(f"robustcomp/{named.codec}/") and not named.later_versions:
                fault += f": its sender runs another release than {__version__}, so upgrade the older one"
            elif is_packed(array):
                fault += f": give its sender the server's compressor, and release {__version__}"
            raise WireError(fault)
        if array.dtype != dtype_name(self.dtype):
            raise WireError(f"dtype must be {dtype_name(self.dtype)}, got {array.dtype[:32]!r}")
        if tuple(array.shape) != self.shape:
            raise WireError(f"shape must be {self.shape}, got {tuple(array.shape)[:8]}")
        smallest, largest = self._sizes
        if not smallest <= len(array.data) <= largest:
            if smallest == largest:
                wanted = f"{largest}"
            else:
                wanted = f"{smallest} to {largest}"
            raise WireError(f"data must be {wanted} bytes, got {len(array.data)}")


def _class_named(name: str) -> type[Compressor] | None:
    """Return the compressor class of this name, built in or already imported; None if it is unknown."""
    if name == "unspoken":  # a placeholder inside a composed codec, which never travels under its own name
        return None
    return COMPRESSORS.get(name) or find_subclass(Compressor, name)  # type: ignore[type-abstract]


def read_packed(array: Array, compressor: Compressor, shape: tuple[int, ...], dtype: torch.dtype) -> Payload:
    """Validate one untrusted compressed Array against the expected compressor, shape and dtype; return its payload."""
    return PackedReader(compressor, shape, dtype).read(array)


def is_packed(array: Array) -> bool:
    """Whether an Array holds a compressed payload; uncompressed bfloat16, which uses the identity codec's stype, does not."""
    return array.stype.startswith("robustcomp/") and not (array.dtype == "bfloat16" and array.stype == stype_of(IDENTITY))


def compressor_of(array: Array) -> Compressor:
    """Rebuild the compressor from a compressed Array's stype and header. An untrusted sender can name any known compressor.

    Raises `WireError` if the Array is not compressed, or has an unknown codec or version, or invalid parameters.
    """
    outer, *inner = _classes_in(array.stype)
    header = outer.header_of(inner)
    header_size = struct.calcsize(header)
    if len(array.data) < header_size:
        raise WireError(f"data must be at least {header_size} bytes, got {len(array.data)}")
    scalars = struct.unpack_from(header, array.data)
    try:
        with constructing(outer, *inner):
            return outer.from_payload(scalars, array.data[header_size:], inner)
    except ConfigurationError as error:
        raise WireError(f"the header of {array.stype[:64]!r} is not one that it can have: {error}") from error


def _classes_in(stype: str) -> list[type[Compressor]]:
    """Return the classes that an stype names, the outermost first; raise `WireError` for an unknown codec or version."""
    unknown = WireError(f"not a packed array of this version: stype {stype[:64]!r}")
    parts = stype.split("/")
    if len(parts) != 3 or parts[0] != "robustcomp":
        raise unknown
    _, codec, version = parts
    classes = []
    for name in codec.split("+"):
        cls = _class_named(name)
        if cls is None:
            raise unknown
        classes.append(cls)
    if version not in map(str, (classes[0].version, *classes[0].later_versions)):
        raise unknown
    return classes


def unpack_trusted(array: Array, shapes: Sequence[tuple[int, ...]] = ()) -> tuple[Compressor, Payload]:
    """Return the compressor and payload of an Array that this process compressed; ``shapes`` are those of the model's arrays.

    Raises `WireError` as `compressor_of` and `read_packed` do.
    """
    compressor = compressor_of(array).for_shapes(shapes)
    return compressor, read_packed(array, compressor, tuple(array.shape), getattr(torch, array.dtype))

"""A downlink codec that rounds arrays to seven significant bits and Huffman-codes them, at under ten bits per entry.

The error is relative, so signs, zeros and tiny rows survive. The data is one `Kind` byte and one zlib stream, which holds
the first byte of every entry, then the second, and so on.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from enum import IntEnum

import numpy as np
from flwr.app import Array
from zlib_ng import zlib_ng

from flwr_robustcomp.compressors.coding.inflate import inflate
from flwr_robustcomp.compressors.coding.values import Values, bands, narrowed, numpy_dtype
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.npy import MAX_SIDES

__all__ = ["STYPE", "Kind", "nearest", "read", "write"]

STYPE = "robustcomp/rounded/1"


class Kind(IntEnum):
    """The three message types of the downlink codec that rounds the model's arrays.

    `VALUES` carries rounded values. `ROUND` tells the node to round its own copy. `REST` carries the bits that undo rounding.
    """

    VALUES = 0
    ROUND = 1  # no data: the node rounds its current array
    REST = 2  # the lower 17 bits of each float32, which make a rounded array exact


def nearest(values: Values, out: Values | None = None) -> Values:
    """Round values to seven significant bits, via float32 and with ties away from zero. The result may be in ``out``.

    If bfloat16 holds all the float32 values exactly, they keep their eight significant bits.
    """
    if dtype_name(values.dtype) == "bfloat16":
        return values
    if out is None:
        out = np.empty(values.shape, values.dtype)
    for (result,), band in zip(bands(out), _rounded_bands(values), strict=True):
        result[:] = band
    return out


def _rounded_bands(values: Values) -> Iterator[Values]:
    """Yield the `bands` of `nearest`."""
    if dtype_name(values.dtype) == "bfloat16":
        yield from (band for (band,) in bands(values))
        return
    has_low_bits = any(_float_bits(band).astype(np.uint16).any() for (band,) in bands(values))
    for (band,) in bands(values):
        bits = _float_bits(band)
        if has_low_bits:
            bits = bits + 0x10000
            bits &= 0xFFFE0000
        yield narrowed(bits.view(np.float32), dtype_name(values.dtype))


def _float_bits(values: Values) -> Values:
    return narrowed(values, "float32").view(np.uint32)


def write(values: Values, dtype: str, kind: Kind = Kind.VALUES) -> Array:
    """Encode an array for the downlink; by default its values, rounded to seven significant bits and Huffman-coded.

    `Kind.ROUND` sends no values, and tells the node to round its own copy. `Kind.REST` sends only the lower 17 bits of each
    float32, which make the node's rounded copy exact.
    """
    parts = [bytes([kind])]
    if kind is not Kind.ROUND:
        if kind is Kind.REST:
            bits = values.view(np.uint32)
            planes = [bits, bits >> 8, bits >> 16 & 1]
        else:
            planes = [*_split(values)]
        coder = zlib_ng.compressobj(memLevel=9, strategy=zlib_ng.Z_HUFFMAN_ONLY)
        for plane in planes:  # each gets its own codes
            parts += [coder.compress(np.ascontiguousarray(plane, np.uint8).data), coder.flush(zlib_ng.Z_BLOCK)]
        parts.append(coder.flush())
    return Array(dtype, values.shape, STYPE, b"".join(parts))


def _split(values: Values) -> Values:
    """Return the two planes of the `nearest` values: their exponents as float32, then their signs with their mantissas."""
    planes = np.empty((2, values.size), np.uint8)
    for (exponents, rests), band in zip(bands(*planes), _rounded_bands(values), strict=True):
        upper = (_float_bits(band) >> 16).astype(np.uint16)  # all that bfloat16 has
        exponents[:] = upper >> 7
        np.bitwise_or((upper >> 8).astype(np.uint8) & 0x80, upper.astype(np.uint8) & 0x7F, out=rests)
    return planes


def read(array: Array, old: Values | None = None) -> Values:
    """Decode an untrusted Array of the rounding downlink codec to its dtype; `WireError` if it is invalid.

    ``old`` is the node's current copy of the array, needed if the Array modifies it instead of replacing it. A Huffman code
    needs at least one bit per symbol, so the received size bounds the memory allocated.
    """
    shape = tuple(array.shape)
    data = array.data
    if array.dtype not in DTYPE_NAMES or not 0 < len(shape) <= MAX_SIDES or not all(type(n) is int and n > 0 for n in shape):
        raise WireError(f"a rounded array must have entries and a floating dtype, got {shape[:8]} of {array.dtype[:32]!r}")
    size = math.prod(shape)
    if old is not None and (old.shape, working_name(old.dtype.name)) != (shape, working_name(array.dtype)):
        raise WireError(f"a rounded array must be {old.shape[:8]} of {old.dtype}, got {shape[:8]} of {array.dtype}")
    values: Values
    if data[:1] == bytes([Kind.VALUES]):
        values = _joined(_planes(data, 2, size), array.dtype)
    elif old is not None and data == bytes([Kind.ROUND]):
        values = nearest(old)
    elif old is not None and array.dtype == "float32" and data[:1] == bytes([Kind.REST]):
        low, middle, negative = (plane.astype(np.int32) for plane in _planes(data, 3, size))
        values = (old.view(np.int32).ravel() + (low | middle << 8) - (negative << 16)).view(np.float32)
    else:
        raise WireError(f"{len(data)} bytes of kind {list(data[:1])} are no rounded array of the shape {shape[:8]}")
    result = narrowed(values, array.dtype)
    if not np.isfinite(result).all() or (result is not values and (result != values).any()):
        raise WireError(f"a rounded array must hold finite numbers of {array.dtype}")
    return result.reshape(shape)


def _joined(planes: Values, dtype: str) -> Values:
    """Join the two planes of `Kind.VALUES` to float32, or to bfloat16 for an array of that ``dtype``."""
    exponent, rest = planes
    wanted = numpy_dtype(dtype if dtype == "bfloat16" else "float32")
    entries = np.zeros((exponent.size, wanted.itemsize), np.uint8)
    entries[:, -2] = exponent << 7 | rest & 0x7F
    entries[:, -1] = rest & 0x80 | exponent >> 1
    return entries.reshape(-1).view(wanted)


def _planes(data: bytes, count: int, size: int) -> Values:
    total = count * size
    if total > 8 * len(data):
        raise WireError(f"a rounded array of {len(data)} bytes has at most {8 * len(data) // count} entries, got {size}")
    return inflate(memoryview(data)[1:], total, "a rounded array").reshape(count, size)

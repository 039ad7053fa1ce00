"""The instruction to round rows of the replica to seven significant bits, after which `deflated` takes ten bits per entry.

The error is relative, so signs, zeros and tiny rows survive. Version 1 rounds all rows, and has two more kinds, which servers
and checkpoints of release 1.0.0 use. Version 2 is a mask of the rows.
"""

from __future__ import annotations

import math
from enum import IntEnum

import numpy as np
from flwr.app import Array

from flwr_robustcomp.compressors.coding.inflate import inflate
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import Values, bands, narrowed, numpy_dtype
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.npy import MAX_SIDES

__all__ = ["STYPES", "as_rows", "nearest", "read", "write"]

_WHOLE = "robustcomp/rounded/1"
_ROWS = "robustcomp/rounded/2"
STYPES = (_WHOLE, _ROWS)


class _Kind(IntEnum):
    """The first byte in version 1. A zlib stream of byte planes follows."""

    VALUES = 0  # the rounded values
    ROUND = 1  # no stream: the node rounds its current array
    REST = 2  # the lower 17 bits of each float32, which make a rounded array exact


def as_rows(values: Values) -> Values:
    """Return an array as a matrix, with a row for each index of its first axis. A vector is one row."""
    return values.reshape(len(values) if values.ndim > 1 else 1, -1)


def nearest(values: Values, rows: Mask | None = None, out: Values | None = None) -> Values:
    """Round all or some ``rows`` to seven significant bits, via float32 and with ties away from zero, perhaps into ``out``.

    If bfloat16 holds all the float32 values exactly, they keep their eight significant bits.
    """
    dtype = dtype_name(values.dtype)
    if dtype == "bfloat16":
        return values
    if out is None:
        out = np.empty(values.shape, values.dtype)
    has_low_bits = any(_float_bits(band).astype(np.uint16).any() for (band,) in bands(values))
    for result, band in bands(out, values):
        bits = _float_bits(band)
        if has_low_bits:
            bits = bits + 0x10000
            bits &= 0xFFFE0000
        result[:] = narrowed(bits.view(np.float32), dtype)
    if rows is not None and not rows.all():
        np.copyto(as_rows(out), as_rows(values), where=~rows[:, None])
    return out


def _float_bits(values: Values) -> Values:
    return narrowed(values, "float32").view(np.uint32)


def write(shape: tuple[int, ...], dtype: str, rows: Mask) -> Array:
    """Return the Array that tells a node to round some ``rows`` of its own copy."""
    if rows.all():
        return Array(dtype, shape, _WHOLE, bytes([_Kind.ROUND]))
    return Array(dtype, shape, _ROWS, np.packbits(rows).tobytes())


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
    if array.stype == _ROWS:
        values = _rounded_rows(old, data)
    elif data[:1] == bytes([_Kind.VALUES]):
        values = _joined(_planes(data, 2, size), array.dtype)
    elif old is not None and data == bytes([_Kind.ROUND]):
        values = nearest(old)
    elif old is not None and array.dtype == "float32" and data[:1] == bytes([_Kind.REST]):
        low, middle, negative = (plane.astype(np.int32) for plane in _planes(data, 3, size))
        values = (old.view(np.int32).ravel() + (low | middle << 8) - (negative << 16)).view(np.float32)
    else:
        raise WireError(f"{len(data)} bytes of kind {list(data[:1])} are no rounded array of the shape {shape[:8]}")
    result = narrowed(values, array.dtype)
    if not np.isfinite(result).all() or (result is not values and (result != values).any()):
        raise WireError(f"a rounded array must hold finite numbers of {array.dtype}")
    return result.reshape(shape)


def _rounded_rows(old: Values | None, mask: bytes) -> Values:
    if old is None or len(mask) != math.ceil(len(as_rows(old)) / 8):
        raise WireError(f"{len(mask)} bytes are no mask of the rows of an array that the node holds")
    rows = np.unpackbits(np.frombuffer(mask, np.uint8), count=len(as_rows(old)))
    return nearest(old, rows.astype(np.bool_))


def _joined(planes: Values, dtype: str) -> Values:
    """Join the two planes of `_Kind.VALUES` to float32, or to bfloat16 for an array of that ``dtype``."""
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

"""Arrays of the downlink that are rounded to eight significant bits, as bfloat16 is, with Huffman-coded exponents.

The error is relative, so signs, zeros and tiny rows survive. The first byte is a `Kind`; docs/wire-format.md has the layout.
"""

from __future__ import annotations

import math
import zlib
from enum import IntEnum

import numpy as np
from flwr.app import Array

from flwr_robustcomp.compressors.coding.values import Values, rounded
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, working_name
from flwr_robustcomp.errors import WireError

__all__ = ["STYPE", "Kind", "nearest", "read", "write"]

STYPE = "robustcomp/rounded/1"


class Kind(IntEnum):
    """What an Array holds. All but the first build on the array that the node has."""

    VALUES = 0
    ROUND = 1  # nothing: the node rounds its array
    REST = 2  # the lower half of each float32, which makes a rounded array exact


def nearest(values: Values) -> Values:
    """Return the values rounded to float32 and then to eight significant bits, ties away from zero."""
    with np.errstate(over="ignore"):
        bits = values.astype(np.float32).view(np.uint32)
    bits += 0x8000
    bits &= 0xFFFF0000
    return bits.view(np.float32).astype(values.dtype, copy=False)


def write(values: Values, dtype: str, kind: Kind = Kind.VALUES) -> Array:
    """Write what a node needs to get these values; `Kind.VALUES` rounds them."""
    parts = [bytes([kind])]
    if kind is Kind.REST:
        parts.append(values.view(np.uint32).astype("<u2").tobytes())
    elif kind is Kind.VALUES:
        upper = (nearest(values).astype(np.float32, copy=False).view(np.uint32) >> 16).astype(np.uint16)
        coder = zlib.compressobj(memLevel=9, strategy=zlib.Z_HUFFMAN_ONLY)
        parts.append((upper >> 8 & 0x80 | upper & 0x7F).astype(np.uint8).tobytes())
        parts += [coder.compress((upper >> 7).astype(np.uint8).tobytes()), coder.flush()]
    return Array(dtype, values.shape, STYPE, b"".join(parts))


def read(array: Array, old: Values | None = None) -> Values:
    """Return the values of a foreign Array in working precision, given the array that the node has; or raise `WireError`.

    Nothing is allocated for more entries than ``old`` has, or than there are bytes.
    """
    shape, data = tuple(array.shape), array.data
    if array.dtype not in DTYPE_NAMES or not 0 < len(shape) <= 32 or not all(type(n) is int and n > 0 for n in shape):
        raise WireError(f"a rounded array must have entries and a floating dtype, got {shape[:8]} of {array.dtype[:32]!r}")
    size, working = math.prod(shape), working_name(array.dtype)
    if old is not None and (old.shape, old.dtype.name) != (shape, working):
        raise WireError(f"a rounded array must be {old.shape[:8]} of {old.dtype}, got {shape[:8]} of {array.dtype}")
    if len(data) > size + 1 and data[0] == Kind.VALUES:
        values = _values(data, size)
    elif old is not None and data == bytes([Kind.ROUND]):
        values = nearest(old)
    elif old is not None and array.dtype == "float32" and len(data) == 1 + 2 * size and data[0] == Kind.REST:
        values = (old.view(np.int32).ravel() + np.frombuffer(data, "<i2", offset=1)).view(np.float32)
    else:
        raise WireError(f"{len(data)} bytes of kind {list(data[:1])} are no rounded array of the shape {shape[:8]}")
    if not np.isfinite(values).all() or (array.dtype == "float16" and (rounded(values, "float16") != values).any()):
        raise WireError(f"a rounded array must hold finite numbers of {array.dtype}")
    return values.astype(working, copy=False).reshape(shape)


def _values(data: bytes, size: int) -> Values:
    coder = zlib.decompressobj()
    try:
        exponents = coder.decompress(memoryview(data)[1 + size :], size + 1)
    except zlib.error as error:
        raise WireError(f"the exponents of a rounded array cannot be decoded: {error}") from error
    if len(exponents) != size or not coder.eof or coder.unused_data:
        raise WireError(f"a rounded array must end with one zlib stream of {size} exponents")
    low = np.frombuffer(data, np.uint8, size, 1).astype(np.uint16)
    upper = (low & 0x80) << 8 | np.frombuffer(exponents, np.uint8).astype(np.uint16) << 7 | low & 0x7F
    return (upper.astype(np.uint32) << 16).view(np.float32)

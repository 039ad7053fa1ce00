"""A lossless code for the large arrays that a reply holds beside the model. The server cannot know what rounding would spoil.

The data is one zlib stream, which holds the first byte of every entry, then the second, and so on.
"""

from __future__ import annotations

import math

import numpy as np
from flwr.app import Array
from zlib_ng import zlib_ng

from flwr_robustcomp.compressors.coding.inflate import inflate
from flwr_robustcomp.compressors.packing.layout import INTEGERS
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import npy

__all__ = ["STYPE", "growth", "read", "write"]

STYPE = "robustcomp/deflated/1"

_DTYPES = frozenset({*INTEGERS, "float16", "float32", "float64"})
_FEWEST_BYTES = 1 << 16


def write(array: Array) -> Array:
    """Return an app's Array in this code, if it is large, holds plain numbers, and becomes smaller; else as it is."""
    if array.stype != npy.NUMPY or array.dtype not in _DTYPES or len(array.data) < _FEWEST_BYTES:
        return array
    try:
        entries = npy.read(array, tuple(array.shape), array.dtype).entries
    except WireError:
        return array
    coder = zlib_ng.compressobj(memLevel=9, strategy=zlib_ng.Z_RLE)
    parts = []
    for plane in entries.reshape(-1, 1).view(np.uint8).T:  # each gets its own codes
        parts += [coder.compress(plane.tobytes()), coder.flush(zlib_ng.Z_BLOCK)]
    data = b"".join([*parts, coder.flush()])
    return Array(array.dtype, entries.shape, STYPE, data) if len(data) < entries.nbytes else array


def growth(array: Array) -> int:
    """Return by how many bytes `read` would enlarge an untrusted Array; `WireError` if its dtype or shape is invalid."""
    return _dense_bytes(array) - len(array.data)


def _dense_bytes(array: Array) -> int:
    shape = tuple(array.shape)
    if array.dtype not in _DTYPES or len(shape) > npy.MAX_SIDES or not all(type(n) is int and n > 0 for n in shape):
        raise WireError(f"a deflated array must have entries of plain numbers, got {shape[:8]} of {array.dtype[:32]!r}")
    return math.prod(shape) * np.dtype(array.dtype).itemsize


def read(array: Array) -> Array:
    """Return the dense Array, or raise `WireError`. Check its `growth` first."""
    planes = inflate(array.data, _dense_bytes(array), "a deflated array").reshape(np.dtype(array.dtype).itemsize, -1)
    entries = np.ascontiguousarray(planes.T).view(array.dtype).reshape(array.shape)
    return npy.write(npy.Stored(entries, array.dtype))

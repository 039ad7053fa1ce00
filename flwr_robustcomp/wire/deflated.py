"""A lossless code for the arrays of a whole model on the downlink, and for those that a reply holds beside the model.

The data is one zlib stream, which holds the first byte of every entry, then the second, and so on.
"""

from __future__ import annotations

import math

import numpy as np
from flwr.app import Array
from zlib_ng import zlib_ng

from flwr_robustcomp.compressors.coding.masks import inflate
from flwr_robustcomp.compressors.coding.values import numpy_dtype
from flwr_robustcomp.compressors.packing.layout import INTEGERS
from flwr_robustcomp.compressors.payload import DTYPE_NAMES
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import npy

STYPE = "robustcomp/deflated/1"

_DTYPES = frozenset({*INTEGERS, *DTYPE_NAMES})
_FEWEST_BYTES = 1 << 16

_HIGHEST_RATIO = 1032
"""No zlib stream inflates to more than so many times its bytes."""


def write(array: Array) -> Array:
    """Return an app's Array in this code, if it is large, holds plain numbers, and becomes smaller; else as it is."""
    if array.stype != npy.NUMPY or array.dtype not in _DTYPES or len(array.data) < _FEWEST_BYTES:
        return array
    try:
        stored = npy.read(array, tuple(array.shape), array.dtype)
    except WireError:
        return array
    return encode(stored) or array


def encode(stored: npy.Stored) -> Array | None:
    """Return an array in this code; None unless it becomes smaller."""
    entries = stored.entries
    coder = zlib_ng.compressobj(memLevel=9, strategy=zlib_ng.Z_RLE)
    parts = []
    for plane in entries.ravel()[:, None].view(np.uint8).T:  # each gets its own codes
        parts += [coder.compress(plane.tobytes()), coder.flush(zlib_ng.Z_BLOCK)]
    data = b"".join([*parts, coder.flush()])
    return Array(stored.dtype, entries.shape, STYPE, data) if len(data) < entries.nbytes else None


def growth(array: Array) -> int:
    """Return by how many bytes `read` would enlarge an untrusted Array; `WireError` if its dtype or shape is invalid."""
    return _dense_bytes(array) - len(array.data)


def _dense_bytes(array: Array) -> int:
    shape = tuple(array.shape)
    if array.dtype not in _DTYPES or len(shape) > npy.MAX_SIDES or not all(type(n) is int and n > 0 for n in shape):
        raise WireError(f"a deflated array must have entries of plain numbers, got {shape[:8]} of {array.dtype[:32]!r}")
    return math.prod(shape) * numpy_dtype(array.dtype).itemsize


def read(array: Array) -> Array:
    """Return the dense Array, or raise `WireError`. Check its `growth` first."""
    return npy.write(decode(array))


def decode(array: Array) -> npy.Stored:
    """Return the entries of an untrusted Array, or raise `WireError`."""
    size = _dense_bytes(array)
    if size > _HIGHEST_RATIO * len(array.data):
        raise WireError(f"a deflated array of {len(array.data)} bytes cannot have the shape {tuple(array.shape)[:8]}")
    dtype = numpy_dtype(array.dtype)
    planes = inflate(array.data, size, "a deflated array").reshape(dtype.itemsize, -1)
    values = np.stack(list(planes), axis=1).view(dtype).reshape(array.shape)
    return npy.Stored.of(values, array.dtype)

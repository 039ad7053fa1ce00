"""The instruction to round rows of the replica to seven significant bits, after which `deflated` takes ten bits per entry.

The error is relative, so signs, zeros and tiny rows survive. Version 1 rounds all rows, and version 2 is a mask of the rows.
"""

from __future__ import annotations

import math

import numpy as np
from flwr.app import Array

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import Values, bands, narrowed
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name
from flwr_robustcomp.errors import WireError

_WHOLE = "robustcomp/rounded/1"
_ROWS = "robustcomp/rounded/2"
STYPES = (_WHOLE, _ROWS)
ALL_ROWS = b"\x01"
"""The bytes of version 1."""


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
        return Array(dtype, shape, _WHOLE, ALL_ROWS)
    return Array(dtype, shape, _ROWS, np.packbits(rows).tobytes())


def read(array: Array, old: Values | None) -> Values:
    """Return the node's ``old`` values, rounded as an untrusted Array says; `WireError` if it does not fit them."""
    shape = tuple(array.shape)
    if old is None or not old.size or array.dtype not in DTYPE_NAMES:
        raise WireError(f"only a floating array that the node holds is rounded, got {shape[:8]} of {array.dtype[:32]!r}")
    if (old.shape, dtype_name(old.dtype)) != (shape, array.dtype):
        raise WireError(f"a rounded array must be {old.shape[:8]} of {old.dtype}, got {shape[:8]} of {array.dtype}")
    values = nearest(old, _read_rows(array, len(as_rows(old))))
    if not np.isfinite(values).all():
        raise WireError(f"a rounded array must hold finite numbers of {array.dtype}")
    return values


def _read_rows(array: Array, count: int) -> Mask:
    if array.stype == _WHOLE and array.data == ALL_ROWS:
        return np.ones(count, np.bool_)
    if array.stype == _ROWS and len(array.data) == math.ceil(count / 8):
        return np.unpackbits(np.frombuffer(array.data, np.uint8), count=count).astype(np.bool_)
    raise WireError(f"{len(array.data)} bytes are no mask of {count} rows")

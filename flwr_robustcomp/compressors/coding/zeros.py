"""Masks of an array's zeros, by which the receiver takes the noise of rounding out of a pruned array.

A mask is empty if the array has its zeros where it had them before. Otherwise it is a zlib stream of one bit for each entry,
with the first bit highest.
"""

from __future__ import annotations

import zlib

import numpy as np

from flwr_robustcomp.compressors.coding.inflate import inflate
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import Values

__all__ = ["read_zeros", "write_zeros"]


def write_zeros(before: Values, after: Values) -> bytes:
    """Return the mask of the zeros of ``after``, for a receiver that has ``before``."""
    zeros = after == 0
    if np.array_equal(zeros, before == 0):
        return b""
    return zlib.compress(np.packbits(zeros).tobytes(), 1)


def read_zeros(mask: bytes, before: Values) -> Mask:
    """Return where an array is zero, in the shape of ``before``; `WireError` if the mask is malformed."""
    if not mask:
        return np.asarray(before == 0)
    bits = inflate(mask, -(-before.size // 8), "a mask of zeros")
    return np.unpackbits(bits, count=before.size).view(np.bool_).reshape(before.shape)

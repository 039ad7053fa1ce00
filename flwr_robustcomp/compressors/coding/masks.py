"""Masks that mark which rows of a model's arrays are non-zero in an update, and their encoding."""

from __future__ import annotations

import struct

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import pack_bits, packed_size, padding_is_zero, unpack_bits
from flwr_robustcomp.errors import WireError

__all__ = ["Doubles", "Floats", "Integers", "Mask", "read_mask", "write_mask"]

_COUNT = struct.Struct("<I")

Floats = npt.NDArray[np.floating]
Doubles = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


def write_mask(touched: Mask) -> bytes:
    """Serialise a boolean mask as a bitmap or, if it flips rarely (as with frozen layers), as the positions of the flips."""
    changes = np.flatnonzero(touched != np.concatenate(([True], touched[:-1])))
    if _is_bitmap(changes.size, touched.size):
        return pack_bits(touched)
    from flwr_robustcomp.compressors.coding.positions import write_positions  # noqa: PLC0415 - dense updates have no mask

    return _COUNT.pack(changes.size) + write_positions(changes, touched.size, "entropy")


def _is_bitmap(changes: int, n: int) -> bool:
    """Whether a mask of n booleans that flips ``changes`` times is sent as a bitmap, rather than as the flips' positions."""
    return _COUNT.size + 1 + packed_size(changes, n.bit_length()) >= packed_size(n)


def read_mask(data: bytes, n: int) -> Mask:
    """Decode the n flags that `write_mask` wrote; raises `WireError` if the encoding is not canonical or all are True."""
    if len(data) == packed_size(n):
        touched = unpack_bits(data, n).view(np.bool_)
        changes = int(np.count_nonzero(touched[1:] != touched[:-1])) + (not touched[0])
        if changes and _is_bitmap(changes, n) and padding_is_zero(data, n):
            return touched
    elif len(data) > _COUNT.size and (changes := _COUNT.unpack_from(data)[0]) and not _is_bitmap(changes, n):
        flips = np.zeros(n, np.bool_)
        from flwr_robustcomp.compressors.coding.positions import read_positions  # noqa: PLC0415 - dense updates have no mask

        flips[read_positions(data[_COUNT.size :], changes, n, "entropy")] = True
        return np.asarray(~np.logical_xor.accumulate(flips))
    raise WireError(f"the mask must leave out some of {n} segments, in its one form")

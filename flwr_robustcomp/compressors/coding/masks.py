"""The encodings of masks of rows and of zeros, and the bounded decompression of zlib streams.

Masks of an array's zeros, by which the receiver takes the noise of rounding out of a pruned array. A mask is empty if the array
has its zeros where it had them before. Otherwise it is a zlib stream of one bit for each entry, with the first bit highest.
"""

from __future__ import annotations

import struct
import zlib

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import pack_bits, packed_size, padding_is_zero, unpack_bits
from flwr_robustcomp.compressors.coding.values import Values
from flwr_robustcomp.errors import WireError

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


def inflate(stream: bytes | memoryview, size: int, what: str) -> npt.NDArray[np.uint8]:
    """Return the ``size`` bytes in a stream, or raise a `WireError` that calls it ``what``."""
    coder = zlib.decompressobj()
    try:
        data = coder.decompress(stream, size + 1)
    except zlib.error as error:
        raise WireError(f"{what} cannot be decoded: {error}") from error
    if len(data) != size or not coder.eof or coder.unused_data:
        raise WireError(f"{what} must end with one zlib stream of {size} bytes")
    return np.frombuffer(data, np.uint8)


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

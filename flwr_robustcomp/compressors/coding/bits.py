"""Packing small integers to bits.

Bit order is little-endian throughout: coordinate j of a bitmap is bit ``j % 8`` of byte ``j // 8``.
"""

from __future__ import annotations

from typing import TypeVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import WireError

Value = TypeVar("Value", bound=np.generic)


def packed_size(count: int, width: int = 1) -> int:
    """Return the number of bytes needed to pack ``count`` integers of ``width`` bits."""
    return (count * width + 7) // 8


def view_bytes(body: bytes, start: int = 0) -> npt.NDArray[np.uint8]:
    """Return a read-only uint8 view of ``body[start:]``, without copying."""
    return np.frombuffer(body, np.uint8, offset=start)


def padding_is_zero(body: bytes, bits: int) -> bool:
    """Whether the unused high bits of the last byte are zero, given that ``body`` holds ``bits`` bits of data."""
    used = bits % 8
    return used == 0 or body[-1] >> used == 0


def check_padding(body: bytes, bits: int) -> None:
    """Raise `WireError` unless the last byte's unused high bits are zero; ``body`` holds ``bits`` bits of data."""
    if not padding_is_zero(body, bits):
        raise WireError("padding bits must be zero")


def pack_bits(mask: npt.NDArray[np.bool_]) -> bytes:
    """Pack booleans, shape (d,), into ceil(d / 8) bytes."""
    return np.packbits(mask, bitorder="little").tobytes()


def unpack_bits(body: bytes, count: int) -> npt.NDArray[np.uint8]:
    """Unpack ``count`` bits into zeros and ones, shape (count,)."""
    return np.unpackbits(np.frombuffer(body, np.uint8), count=count, bitorder="little")


def count_bits(body: bytes) -> int:
    """Return how many bits are set."""
    words = np.frombuffer(body, np.uint64, len(body) // 8)
    return int(np.bitwise_count(words).sum()) + sum(map(int.bit_count, body[8 * words.size :]))


def pack_uints(values: npt.NDArray[np.unsignedinteger], width: int) -> bytes:
    """Pack n integers of ``width`` <= 32 bits each into ceil(n * width / 8) bytes, least significant bit first."""
    groups = values.size // 8 + 1  # eight integers fill ``width`` bytes
    padded = np.zeros((groups, 8), np.uint32)
    padded.reshape(-1)[: values.size] = values
    words = np.zeros((width // 8 + 1, groups), np.uint64)
    for k in range(8):
        word, shift = divmod(k * width, 64)
        column = padded[:, k].astype(np.uint64)
        words[word] |= column << shift
        if shift + width > 64:
            words[word + 1] |= column >> 64 - shift
    return np.ascontiguousarray(words.T).view(np.uint8)[:, :width].tobytes()[: packed_size(values.size, width)]


def unpack_uints(body: bytes, count: int, width: int) -> npt.NDArray[np.uint32]:
    """Unpack ``count`` integers of ``width`` <= 32 bits, shape (count,); the inverse of `pack_uints`."""
    groups = count // 8 + 1  # eight integers fill ``width`` bytes
    padded = b"".join([body, bytes(width + 8)])
    word_at_byte = np.ndarray((groups, width + 1), "<u8", padded, strides=(width, 1))
    values = np.empty((groups, 8), np.uint32)
    for k in range(8):
        byte, shift = divmod(k * width, 8)
        values[:, k] = word_at_byte[:, byte] >> shift
    values &= 2**width - 1
    return values.reshape(-1)[:count]


def pack_codes(codes: npt.NDArray[np.uint8], width: int) -> bytes:
    """Bit-pack uint8 values of ``width`` <= 8 bits each; the same bytes as `pack_uints`, but faster if ``width`` divides 8."""
    if 8 % width:
        return pack_uints(codes, width)
    padded = np.zeros((packed_size(codes.size, width), 8 // width), np.uint8)
    padded.reshape(-1)[: codes.size] = codes
    packed = padded[:, 0].copy()
    for k in range(1, 8 // width):
        packed |= padded[:, k] << np.uint8(k * width)
    return packed.tobytes()


def look_up(body: bytes, values: npt.NDArray[Value], count: int) -> npt.NDArray[Value]:
    """Unpack ``count`` indices of w <= 8 bits each, and return ``values[indices]``; ``values`` has 2**w entries."""
    width = values.size.bit_length() - 1
    if 8 % width:
        return values[unpack_uints(body, count, width)]
    in_byte = np.arange(256)[:, None] >> width * np.arange(8 // width) & values.size - 1  # (256, 8 / width)
    entries: npt.NDArray[Value] = values[in_byte].take(np.frombuffer(body, np.uint8), axis=0).reshape(-1)[:count]
    return entries


_BITS_OF_BYTE = np.arange(256)[:, None] >> np.arange(8) & 1


def choose_by_bits(out: npt.NDArray[Value], bitmap: bytes, pair: npt.NDArray[Value]) -> None:
    """Fill the contiguous vector ``out`` with ``pair[0]`` where the bitmap has a 0 and ``pair[1]`` where it has a 1."""
    of_byte = pair.take(_BITS_OF_BYTE)
    whole = out.size // 8
    # With another mode than "raise", take writes to `out` directly; no byte is beyond 255.
    of_byte.take(np.frombuffer(bitmap, np.uint8, whole), axis=0, out=out[: 8 * whole].reshape(whole, 8), mode="clip")
    if out.size % 8:
        out[8 * whole :] = of_byte[bitmap[whole], : out.size % 8]


def words_at(bitmap: bytes, places: npt.NDArray[np.intp]) -> bytes:
    """Return the 64-bit words of a bitmap at the indices ``places``; the last word is padded with zeros."""
    whole = b"".join([bitmap, bytes(-len(bitmap) % 8)])
    return np.frombuffer(whole, np.uint64)[places].tobytes()


def set_codes(packed: npt.NDArray[np.uint8], start: int, stop: int, code: int = 1, width: int = 1) -> None:
    """In the bit-packed array of ``width``-bit integers ``packed``, set entries [start, stop) to ``code``, in place."""
    touched = packed[start * width // 8 : packed_size(stop, width)]
    bits, skipped = np.unpackbits(touched, bitorder="little"), start * width % 8
    bits[skipped : skipped + (stop - start) * width] = np.tile(code >> np.arange(width) & 1, stop - start)
    touched[:] = np.packbits(bits, bitorder="little")

"""Sparse indices: k positions out of d in about log2 C(d, k) bits, coded in O(k) with Tunstall's code (1967).

A set is encoded by its gaps g, the number of indices skipped before each position. The gaps of a random set are geometric.
Their r lowest bits are nearly uniform and are sent raw. The quotients g >> r, in unary, form a string of independent bits,
which Tunstall's code compresses almost to its entropy.

r is the largest value for which at least half of that string is zeros, so the fraction of ones lies between 2/7 and 1/2 for any
k and d. A random set takes at most 1.5 % more than log2 C(d, k) bits (the worst case is near k = 0.34 d), and less than 0.7 %
more for k < d / 50. If k > d / 2, the complement is encoded.

r and the dictionary depend only on k and d, and each set has one encoding. A fixed-size form (a bitmap, or k integers) is
written instead if it is shorter, which happens for very few positions or for sets that are far from random.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from functools import cache
from typing import Literal, get_args

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import (
    pack_bits,
    pack_uints,
    packed_size,
    padding_is_zero,
    unpack_bits,
    unpack_uints,
    view_bytes,
)
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops import accelerator

# Tunstall's code maps 256 variable-length bit strings (words) to one byte each, so every byte decodes independently.
#
# The words are the leaves of a tree: every string begins with exactly one of them. The tree grows in 255 steps, each of which
# replaces the most probable word by its two one-bit extensions. Bits are modelled as independent, each being 1 with probability
# a / 16. For a = 8 a byte encodes exactly eight bits.

SIXTEENTHS = 16
"""The Tunstall code for sparse indices rounds probabilities to multiples of 1 / this; finer steps would save only 0.1 %."""

_CODES = 256
_ONES = 8
"""The Tunstall code maps variable-length bit strings to single bytes; each such string has at most this many 1 bits."""

Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True, eq=False)
class Words:
    """The lookup tables of a Tunstall code, which maps 256 variable-length bit strings (words) to bytes.

    Attributes
    ----------
    entries : numpy.ndarray, shape (256, 10), uint8
        Decoding table. Row b holds word b's offsets of 1 bits (zero-padded to eight), its number of 1 bits, and its length.
    codes : numpy.ndarray, shape (2**longest,), uint16
        Encoding table, indexed by the next ``longest`` input bits: the matching word's byte + 256 * the word's length.
    shortest, longest : int
        Bits of the shortest and of the longest word.
    """

    entries: npt.NDArray[np.uint8]
    codes: npt.NDArray[np.uint16]
    shortest: int
    longest: int


@cache
def words_of(a: int) -> Words:
    """Build the Tunstall code for bits that are 1 with probability a / 16, 5 <= a <= 8.

    The code maps 256 bit strings (words), of up to 14 bits and eight ones, to bytes. It starts with the empty word as byte 0.
    Each step replaces the most probable word w (on ties, the lowest byte) by w0, which keeps the byte, and w1, which gets the
    next free byte. Probabilities are integers, so every machine builds the same code.
    """
    words = [(0, 0)]
    heap = [(-(SIXTEENTHS ** (4 * _ONES)), 0)]  # (minus the probability, byte); scaled so that every division is exact
    for free in range(1, _CODES):
        share, byte = heapq.heappop(heap)
        bits, length = words[byte]
        words[byte] = bits, length + 1
        words.append((bits | 1 << length, length + 1))
        heapq.heappush(heap, (share * (SIXTEENTHS - a) // SIXTEENTHS, byte))
        heapq.heappush(heap, (share * a // SIXTEENTHS, free))
    lengths = [length for _, length in words]
    codes, entries = np.empty(1 << max(lengths), np.uint16), np.zeros((_CODES, _ONES + 2), np.uint8)
    for byte, (bits, length) in enumerate(words):
        codes[bits :: 1 << length] = byte | length << 8
        ones = [place for place in range(length) if bits >> place & 1]
        entries[byte, : len(ones)] = ones
        entries[byte, _ONES:] = len(ones), length
    return Words(entries, codes, min(lengths), max(lengths))


def write_bits(string: Mask, words: Words) -> bytes:
    """Tunstall-encode a bit string that ends with a 1, using the code tables ``words``; zeros pad it to a whole codeword."""
    windows = np.zeros(string.size, np.uint16)
    padded = np.pad(string, (0, words.longest)).astype(np.uint16)
    for place in range(words.longest):
        windows |= padded[place : place + string.size] << np.uint16(place)
    codes = words.codes[windows]  # as if a word began at every bit; the lengths then show where words do begin
    lengths, starts, start = (codes >> 8).tolist(), [], 0
    while start < string.size:
        starts.append(start)
        start += lengths[start]
    return codes[starts].astype(np.uint8).tobytes()


def read_ones(data: bytes, words: Words) -> tuple[npt.NDArray[np.int64], int]:
    """Expand each byte of ``data`` to its bit string in the Tunstall code ``words``, and concatenate the strings.

    Returns the indices of the 1 bits in the result, and the index at which the last byte's string starts.
    """
    entries = words.entries[np.frombuffer(data, np.uint8)]
    ends = np.cumsum(entries[:, _ONES + 1], dtype=np.int64)
    starts = ends - entries[:, _ONES + 1]
    used = np.arange(_ONES) < entries[:, _ONES, None]
    return (starts[:, None] + entries[:, :_ONES])[used], int(starts[-1])


Coding = Literal["entropy", "fixed"]
"""The encoding mode: "entropy" picks the shortest code for the data, and "fixed" one whose size is known in advance."""

Positions = npt.NDArray[np.int64]

_FIXED, _GAPS = b"\0", b"\1"


def check_coding(coding: str) -> None:
    """Raise `ConfigurationError` unless ``coding`` is "entropy" or "fixed"."""
    require(coding in get_args(Coding), "coding", coding, f"one of {', '.join(get_args(Coding))}")


def fixed_size(k: int, d: int) -> int:
    """Return the bytes that k indices below d take as a bitmap or as fixed-width integers, whichever is shorter."""
    return packed_size(d) if _is_bitmap(k, d) else packed_size(k, _width(d))


def largest_size(k: int, d: int, coding: Coding) -> int:
    """Return the most bytes that `write_positions` needs for k indices below d; exact with ``coding="fixed"``."""
    return fixed_size(k, d) + (coding == "entropy")


def write_positions(index: Positions, d: int, coding: Coding) -> bytes:
    """Encode k >= 1 ascending, distinct indices below d, as a bitmap or as fixed-width integers.

    With ``coding="entropy"`` their gaps are entropy-coded instead, unless that is longer; a leading byte says which.
    """
    if coding == "fixed":
        return write_fixed(index, d)
    written = _write_gaps(index, d)
    return _GAPS + written if len(written) <= fixed_size(index.size, d) else _FIXED + write_fixed(index, d)


def read_positions(data: bytes, k: int, d: int, coding: Coding) -> Positions:
    """Decode k ascending, distinct indices below d, shape (k,); the inverse of `write_positions`.

    Raises `WireError` unless the encoding is canonical. Allocates at most O(k) memory.
    """
    if coding == "fixed":
        return read_fixed(data, k, d)
    form, written = data[:1], data[1:]
    if form == _GAPS and len(written) <= fixed_size(k, d):
        return _read_gaps(written, k, d)
    if form != _FIXED:
        raise WireError(f"positions must be in form 1 or, if that is shorter, in form 0, got {form.hex() or 'none'}")
    index = read_fixed(written, k, d)
    if len(_write_gaps(index, d)) <= len(written):
        raise WireError("positions must be in their shortest form")
    return index


# -- gaps -----------------------------------------------------------------------------------------------------------------


def _write_gaps(index: Positions, d: int) -> bytes:
    if 2 * index.size > d:
        index = _others(index, d)
    if not index.size:
        return b""
    return _encode_gaps(index, d, *_parameters(index.size, d))


@accelerator.write_gaps
def _encode_gaps(index: Positions, d: int, r: int, words: Words) -> bytes:
    gaps = np.diff(index, prepend=-1) - 1
    ends = np.cumsum(gaps >> r) + np.arange(index.size)  # place of the one after each quotient's zeros
    string = np.zeros(int(ends[-1]) + 1, np.bool_)
    string[ends] = True
    return write_bits(string, words) + pack_uints((gaps & ((1 << r) - 1)).astype(np.uint32), r)


def _read_gaps(data: bytes, k: int, d: int) -> Positions:
    if 2 * k > d:
        return _others(_read_gaps(data, d - k, d), d)
    if not k:
        if data:
            raise WireError("all positions take no bytes")
        return np.empty(0, np.int64)
    r, words = _parameters(k, d)
    size = len(data) - packed_size(k, r)
    if size <= 0 or (r and not padding_is_zero(data, k * r)):
        raise WireError("positions are truncated, or padding bits are not zero")
    index = _decode_gaps(view_bytes(data), size, k, d, r, words)
    if index is None:
        raise WireError(f"positions must be {k} below {d}, in their one form")
    return index


@accelerator.read_gaps
def _decode_gaps(data: npt.NDArray[np.uint8], size: int, k: int, d: int, r: int, words: Words) -> Positions | None:
    """Return k positions from ``size`` bytes of quotients and the remainders after them; None if the code is invalid."""
    ones, last = read_ones(data[:size].tobytes(), words)
    if ones.size != k or int(ones[-1]) < last:
        return None
    gaps = np.diff(ones, prepend=-1) - 1 << r
    gaps |= unpack_uints(data[size:].tobytes(), k, r)
    index = np.cumsum(gaps + 1) - 1
    return index if index[-1] < d else None


def _parameters(k: int, d: int) -> tuple[int, Words]:
    """Choose how to code the gaps between k indices below d, 1 <= k <= d / 2; return r and the Tunstall tables.

    A gap's r low bits (its remainder) are sent raw, and the rest (its quotient) in unary, which is then Tunstall-coded.
    The unary string has k ones, one per gap. The gaps sum to d - k, and their remainders average (2^r - 1) / 2. So the
    quotients sum to (d - k - k (2^r - 1) / 2) / 2^r, which is the number of zeros. The fraction of ones is therefore 2 k 2^r /
    (2 d + (2^r - 1) k). r is the largest value for which this is at most 1/2; it is then above 2/7.
    """
    r = (-(-(2 * d - k + 1) // (3 * k)) - 1).bit_length() - 1  # the largest with (3 2^r + 1) k <= 2 d
    ones, bits = 2 * k << r, 2 * d + ((1 << r) - 1) * k
    return r, words_of((2 * SIXTEENTHS * ones + bits) // (2 * bits))


def _others(index: Positions, d: int) -> Positions:
    """Return the complement of ``index`` in range(d)."""
    mask = np.ones(d, np.bool_)
    mask[index] = False
    return np.flatnonzero(mask).astype(np.int64, copy=False)


# -- the fixed form -------------------------------------------------------------------------------------------------------


def write_fixed(index: Positions, d: int) -> bytes:
    """Encode positions as a bitmap or as fixed-width integers, whichever is shorter for k and d."""
    if not _is_bitmap(index.size, d):
        return pack_uints(index.astype(np.uint32), _width(d))
    mask = np.zeros(d, np.bool_)
    mask[index] = True
    return pack_bits(mask)


def read_fixed(data: bytes, k: int, d: int) -> Positions:
    """Decode k positions below d from `write_fixed`; raises `WireError` unless the encoding is canonical."""
    bitmap = _is_bitmap(k, d)
    if len(data) != fixed_size(k, d) or not padding_is_zero(data, d if bitmap else k * _width(d)):
        raise WireError("positions are truncated, or padding bits are not zero")
    if bitmap:
        index = np.flatnonzero(unpack_bits(data, d)).astype(np.int64, copy=False)
    else:
        index = unpack_uints(data, k, _width(d)).astype(np.int64)
    if index.size != k or index[-1] >= d or np.count_nonzero(index[1:] <= index[:-1]):
        raise WireError(f"positions must be {k} ascending distinct numbers below {d}")
    return index


def _is_bitmap(k: int, d: int) -> bool:
    return d <= k * _width(d)


def _width(d: int) -> int:
    """Return the number of bits needed for an index below d."""
    return max(1, (d - 1).bit_length())

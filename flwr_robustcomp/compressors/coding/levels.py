"""Quantisation levels, integers in [-s, s], in the shortest of three codes: fixed-width, rANS or sparse."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import (
    check_padding,
    pack_bits,
    pack_uints,
    packed_size,
    padding_is_zero,
    unpack_bits,
    unpack_uints,
)
from flwr_robustcomp.compressors.coding.buckets import Magnitudes, add_levels, bucket_sizes, magnitudes_of, spread
from flwr_robustcomp.compressors.coding.entropy import decode_symbols, encode_symbols
from flwr_robustcomp.compressors.coding.positions import Coding, read_positions, write_positions
from flwr_robustcomp.compressors.coding.rans import (
    BITS,
    RANGE,
    SEGMENT,
    Levels,
    Words,
    frequencies_of,
    read_segments,
    words_of,
    write_segments,
)
from flwr_robustcomp.compressors.columns import Reader, aligned, entries_reader
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.signs import accumulate_block_signs

Planes = tuple[bytes, bytes]
"""The bitmaps of a ternary vector's +1 entries and -1 entries, ceil(d / 8) bytes each."""


def check_planes(planes: Planes, d: int) -> None:
    """Validate a ternary vector's +1 and -1 bitmaps: raise `WireError` if a padding bit is set, or a bit is set in both."""
    if not all(padding_is_zero(plane, d) for plane in planes):
        raise WireError("padding bits must be zero")
    plus, minus = (np.frombuffer(plane, np.uint8) for plane in planes)
    if (plus & minus).any():
        raise WireError("an entry cannot be 1 and -1")


def non_zeros_of(planes: Planes, d: int, bucket: int | None = None) -> npt.NDArray[np.int64]:
    """Count the non-zero entries in each bucket of ``bucket`` coordinates, given a ternary vector's +1 and -1 bitmaps."""
    plus, minus = (np.frombuffer(plane, np.uint8) for plane in planes)
    counts = np.bitwise_count(plus | minus)  # no bit is set in both
    return np.asarray(np.add.reduceat(counts, np.arange(0, counts.size, (bucket or 8 * d) // 8), dtype=np.int64))


def accumulate_ternary(
    out: npt.NDArray[np.floating], planes: Sequence[Planes], weights: npt.NDArray[np.float64], bucket: int | None = None
) -> None:
    """Add the weighted sum of m ternary vectors to ``out`` (d,), float32 or float64; each is given by its +1 and -1 bitmaps.

    ``weights`` has shape (m, n): one per vector and bucket of ``bucket`` coordinates (by default, a single bucket). The bitmaps
    are summed as sign vectors, using w b_plus - w b_minus = (w/2) (2 b_plus - 1) - (w/2) (2 b_minus - 1).
    """
    if not planes:
        return
    halves = np.stack([weights / 2, -weights / 2], axis=1).reshape(-1, weights.shape[1])  # (2 m, n)
    bitmaps = Bitmaps.of_bytes([plane for pair in planes for plane in pair])
    accumulate_block_signs(out, bitmaps, halves, bucket_sizes(out.size, bucket).tolist())


class FixedLevels(Protocol):
    """A fixed-width encoding of quantisation levels, whose size depends only on their number."""

    @property
    def s(self) -> int:
        """The largest possible magnitude of a quantisation level: levels are integers in [-s, s]."""

    def size(self, d: int) -> int:
        """Return the encoded size of d levels in bytes."""

    def pack(self, levels: Levels) -> bytes:
        """Encode a vector of quantisation levels, shape (d,), at a fixed number of bits each."""

    def unpack(self, body: bytes, d: int) -> Levels:
        """Decode d levels; raises `WireError` unless the encoding is canonical."""

    def part(self, body: bytes, d: int, start: int, stop: int) -> bytes:
        """Return the bytes of levels [start, stop), given the encoding ``body`` of all d. Bounds are multiples of 8, or d."""


@dataclass(frozen=True)
class Integers:
    """A fixed-width encoding of quantisation levels in [-s, s]: each is stored as level + s, in ceil(log2(2 s + 1)) bits."""

    s: int

    @property
    def width(self) -> int:
        """The number of bits that one quantisation level takes in this fixed-width encoding."""
        return (2 * self.s).bit_length()

    def size(self, d: int) -> int:
        """Return the encoded size of d levels in bytes, ceil(d * width / 8)."""
        return packed_size(d, self.width)

    def pack(self, levels: Levels) -> bytes:
        """Encode quantisation levels in [-s, s] by adding s and bit-packing the results at a fixed width."""
        return pack_uints((levels.astype(np.int32) + self.s).astype(np.uint32), self.width)

    def unpack(self, body: bytes, d: int) -> Levels:
        """Decode d levels; raises `WireError` for a wrong length, non-zero padding or a level outside [-s, s]."""
        if len(body) != self.size(d) or not padding_is_zero(body, d * self.width):
            raise WireError(f"{d} levels must take {self.size(d)} bytes, and padding bits must be zero")
        symbols = unpack_uints(body, d, self.width)
        if int(symbols.max()) > 2 * self.s:
            raise WireError(f"levels must lie in [-{self.s}, {self.s}]")
        return (symbols.astype(np.int32) - self.s).astype(np.int16)

    def part(self, body: bytes, d: int, start: int, stop: int) -> bytes:
        """Return the bytes of levels [start, stop), given the encoding ``body`` of all d. Bounds are multiples of 8, or d."""
        return body[self.size(start) : self.size(stop)]


@dataclass(frozen=True)
class TernaryBitmaps:
    """A fixed-width encoding of ternary levels as two bitmaps: one marks the +1 entries, the other the -1 entries."""

    s: int = 1

    def size(self, d: int) -> int:
        """Return the encoded size of d levels in bytes, 2 ceil(d / 8)."""
        return 2 * packed_size(d)

    def pack(self, levels: Levels) -> bytes:
        """Encode levels as the bitmap of +1 entries followed by the bitmap of -1 entries."""
        return pack_bits(levels > 0) + pack_bits(levels < 0)

    def unpack(self, body: bytes, d: int) -> Levels:
        """Decode d ternary levels; raises `WireError` if the bitmaps are invalid."""
        plus, minus = planes = self.planes(body, d)
        check_planes(planes, d)
        return unpack_bits(plus, d).astype(np.int16) - unpack_bits(minus, d)

    def part(self, body: bytes, d: int, start: int, stop: int) -> bytes:
        """Cut entries [start, stop) out of the +1 and the -1 bitmap in ``body``, and return the two slices concatenated."""
        return b"".join(plane[start // 8 : packed_size(stop)] for plane in self.planes(body, d))

    def planes(self, body: bytes, d: int) -> Planes:
        """Split ``body`` into the bitmaps of +1 and of -1 entries; raises `WireError` for a wrong length."""
        if len(body) != self.size(d):
            raise WireError(f"two bitmaps must take {self.size(d)} bytes, got {len(body)}")
        return body[: packed_size(d)], body[packed_size(d) :]


LARGEST = 1023
"""The largest absolute quantisation level that is rANS-coded. It keeps a sum of 1024 squared levels within an int32."""

_HEAD = struct.Struct("<hB")


def encode_levels(levels: Levels) -> bytes:
    """Entropy-code quantisation levels with rANS. No magnitude may exceed `LARGEST`, and the range is at most 256 integers.

    Notes
    -----
    The code starts with the smallest level l as i16 and the range m as u8, and ends there if m = 0. Next come the 12-bit
    frequencies of the levels l to l + m - 1; the last level completes 4096. Then comes half the size in bytes of each segment
    but the last, as u16, and the segments, which code 16,384 levels each independently.

    *Frequencies.* For k symbols with positive counts c, ``f = 1 + floor(c * (4096 - k) / sum(c))``. The first most frequent
    symbol gets the remainder, and absent ones get 0.

    *Dictionary.* Start with the empty word of weight 2^30. Take the first heaviest word with fewer than 8 levels and a weight
    of at least 2^22. Extend it by each occurring level in ascending order, with the weight ``floor(weight * f / 4096)``. The
    first extension replaces it, and the others are appended. Repeat while at most 256 words result. The frequency rule turns
    the weights into word frequencies g, which occupy consecutive slots.

    *Segments.* A segment of n levels holds ``max(1, n // 4096)`` u32 states of at least 2^16, then u16 refills. The states take
    turns until n levels are decoded. All must end at 2^16 with no refill left, and the last word is padded with l. A step is:

        q = state % 4096  # a slot of word i
        state = (state >> 12) * g[i] + q - first_slot[i]
        if state < 2^16: state = state * 2^16 + next_refill
    """
    low, high = int(levels.min()), int(levels.max())
    head = _HEAD.pack(low, high - low)
    if low == high:
        return head
    frequencies = frequencies_of(_counts(levels, low, high))
    data, sizes = write_segments(levels, words_of(frequencies, low))
    return head + pack_uints(frequencies[:-1], BITS) + (sizes[:-1] // 2).astype("<u2").tobytes() + data


@dataclass(frozen=True, eq=False)
class CodedLevels:
    """rANS-coded quantisation levels, with the header parsed and the segments (16,384 levels each) still encoded.

    Attributes
    ----------
    d : int
        Number of levels.
    frequencies : numpy.ndarray, shape (range,), uint16
        The frequency of each level, from the smallest upwards.
    words : Words
        The coding tables built from the frequencies.
    segments : numpy.ndarray, uint8
        The encoded segments, concatenated.
    ends : numpy.ndarray, shape (segments,), int64
        The end offset of each segment in ``segments``.
    """

    d: int
    frequencies: npt.NDArray[np.uint16]
    words: Words
    segments: npt.NDArray[np.uint8]
    ends: npt.NDArray[np.int64]

    @classmethod
    def read(cls, body: bytes, start: int, d: int, largest: int) -> CodedLevels | Levels:
        """Parse, without decoding, d rANS-coded quantisation levels in [-largest, largest] at ``body[start:]``.

        If all levels are equal, returns them as a plain array. Raises `WireError` if the header (frequencies and segment sizes)
        is truncated or invalid. The coded data is not checked.
        """
        if len(body) < start + _HEAD.size:
            raise WireError("truncated levels")
        low, span = _HEAD.unpack_from(body, start)
        start += _HEAD.size
        if low < -largest or low + span > largest:
            raise WireError(f"levels must lie in [-{largest}, {largest}], got [{low}, {low + span}]")
        if not span:
            if len(body) != start:
                raise WireError("levels that are all the same are followed by nothing")
            return np.full(d, low, np.int16)
        stop, count = start + packed_size(span, BITS), -(-d // SEGMENT)
        if len(body) < stop + 2 * (count - 1):
            raise WireError("truncated frequencies of levels")
        check_padding(body[start:stop], span * BITS)
        frequencies = np.zeros(span + 1, np.uint16)
        frequencies[:-1] = unpack_uints(body[start:stop], span, BITS)
        last = (1 << BITS) - int(frequencies.sum())
        if last <= 0 or not frequencies[0]:
            raise WireError("the frequencies of levels must begin and end above zero")
        frequencies[-1] = last
        segments = np.frombuffer(body, np.uint8, offset=stop + 2 * (count - 1))
        ends = np.full(count, segments.size, np.int64)
        np.cumsum(2 * np.frombuffer(body, "<u2", count - 1, stop).astype(np.int64), out=ends[:-1])
        if count > 1 and ends[-2] > segments.size:
            raise WireError("truncated segments of levels")
        return cls(d, frequencies, words_of(frequencies, low), segments, ends)

    def levels(self) -> Levels:
        """Decode all d quantisation levels to a dense array; raises `WireError` if the rANS data is invalid."""
        levels = read_segments(self.segments, self.ends, self.d, self.words)
        if levels is None:
            raise WireError("the segments are not an encoding of levels")
        return levels

    def part(self, start: int, stop: int) -> Levels:
        """Decode only levels [start, stop). Each bound must be a multiple of 16,384 (`SEGMENT`), or the vector's length."""
        first, last = start // SEGMENT, -(-stop // SEGMENT)
        offset, ends = int(self.ends[first - 1]) if first else 0, self.ends[first:last]
        return replace(self, d=stop - start, segments=self.segments[offset : ends[-1]], ends=ends - offset).levels()

    def measured(self, s: int, bucket: int | None) -> Magnitudes:
        """Return per-bucket statistics of |level|, for levels in [-s, s]; raises `WireError` if the rANS code is invalid."""
        levels = self.levels()
        counts = _counts(levels, self.words.low, self.words.low + self.frequencies.size - 1)
        if not np.array_equal(frequencies_of(counts), self.frequencies):
            raise WireError("the frequencies are not those of the levels")
        return magnitudes_of(levels, s, bucket)


def _counts(levels: Levels, low: int, high: int) -> npt.NDArray[np.int64]:
    """Return the histogram of the quantisation levels: one count for each integer from ``low`` to ``high`` inclusive."""
    # NumPy widens levels to 8 bytes before it counts them, so count in chunks.
    parts = (levels[start : start + SEGMENT] - low for start in range(0, levels.size, SEGMENT))
    return np.asarray(np.sum([np.bincount(part, minlength=high - low + 1) for part in parts], axis=0))


@dataclass(frozen=True, eq=False)
class LevelEntries:
    """A sparse vector of d quantisation levels: k ascending positions (``index``) and their non-zero levels (``values``)."""

    d: int
    index: npt.NDArray[np.int64]
    values: Levels

    def levels(self) -> Levels:
        """Return the levels as a dense array, shape (d,)."""
        levels = np.zeros(self.d, np.int16)
        levels[self.index] = self.values
        return levels

    def measured(self, s: int, bucket: int | None) -> Magnitudes:
        """Return per-bucket statistics of |level|, for levels in [-s, s]; ``bucket`` is the bucket size, or None for one."""
        size = bucket or self.d
        numbers = np.zeros((-(-self.d // size), 5), np.int64)
        buckets, starts = np.unique(self.index // size, return_index=True)
        m = np.abs(self.values.astype(np.int64))
        columns = [np.add.reduceat(row, starts, dtype=np.int64) for row in (m != 0, m == s, m, np.square(m))]
        numbers[buckets] = np.column_stack([*columns, np.maximum.reduceat(m, starts)])
        return Magnitudes(numbers)

    def add_to(self, out: npt.NDArray[np.floating], steps: npt.NDArray[np.floating], bucket: int | None) -> None:
        """Dequantise this sparse vector and add it to ``out``; ``steps`` has one step size per ``bucket`` coordinates."""
        out[self.index] += self.values.astype(out.dtype) * steps[self.index // (bucket or self.d)]


_FIXED, _WORDS, _ENTRIES, _WIDE = range(4)

_SPARSE = 32
"""Quantisation levels are sent sparsely if at most 1 in this many is non-zero; rANS would need a symbol per 8 zeros."""

_SIZES = struct.Struct("<II")

PackedLevels = CodedLevels | LevelEntries | Levels
"""A vector of quantisation levels as parsed from a payload: still rANS-coded, sparse, or a dense array."""


@dataclass(frozen=True)
class LevelForm:
    """Write and read a payload's vector of quantisation levels, in whichever of several encodings (forms) suits the data.

    Attributes
    ----------
    fixed : FixedLevels
        The fixed-width encoding.
    coding : {"entropy", "fixed"}
        Whether variable-length encodings may be used too.

    Notes
    -----
    With ``coding="fixed"`` the levels are in the fixed-width form. With ``coding="entropy"`` a leading byte names the form,
    which depends only on the levels:

    - 2, *entries* (sparse), if 1 to d / 32 levels are non-zero: their count k and the size of their positions as u32, then the
      entropy-coded positions (docs/reference/wire-format.md), then the k levels, again with a leading byte;
    - else 1, *words* (`encode_levels`), if no magnitude exceeds 1023 and the range spans at most 256 integers;
    - else 3, *wide* (`encode_symbols`), with the symbol level + s for each level.

    Form 0, the fixed-width form, is written instead if it is at least as short.
    """

    fixed: FixedLevels
    coding: Coding

    def largest(self, d: int) -> int:
        """Return the maximum encoded size of d levels in bytes; exact with ``coding="fixed"``."""
        return self.fixed.size(d) + (self.coding == "entropy")

    def write(self, levels: Levels) -> bytes:
        """Encode quantisation levels, shape (d,): at a fixed width or, with entropy coding, in a shorter code if one suits."""
        if self.coding == "fixed":
            return self.fixed.pack(levels)
        form, data = _suiting(levels), b""
        if form == _WORDS:
            data = encode_levels(levels)
        elif form == _ENTRIES:
            index = np.flatnonzero(levels)
            positions = write_positions(index, levels.size, "entropy")
            data = _SIZES.pack(index.size, len(positions)) + positions + self.write(levels[index])
        else:
            data = encode_symbols(levels.astype(np.int32) + self.fixed.s)
        if len(data) < self.fixed.size(levels.size):
            return bytes([form]) + data
        return bytes([_FIXED]) + self.fixed.pack(levels)

    def read(self, body: bytes, start: int, d: int) -> PackedLevels:
        """Parse d quantisation levels at ``body[start:]``, leaving rANS data encoded.

        Raises `WireError` for some invalid encodings; only `measured` validates every byte.
        """
        if self.coding == "fixed":
            return self.fixed.unpack(body[start:], d)
        form, start = body[start] if start < len(body) else -1, start + 1
        if form == _FIXED:
            return self.fixed.unpack(body[start:], d)
        if form == _WORDS:
            return CodedLevels.read(body, start, d, min(self.fixed.s, LARGEST))
        if form == _ENTRIES:
            return self._read_entries(body, start, d)
        if form == _WIDE:
            symbols = decode_symbols(body[start:], d, 2 * self.fixed.s + 1)
            return (symbols - self.fixed.s).astype(np.int16)
        raise WireError("the form of the levels must be 0, 1, 2 or 3")

    def measured(self, body: bytes, start: int, d: int, bucket: int | None) -> Magnitudes:
        """Validate the d quantisation levels at ``body[start:]``, and return per-bucket statistics of their magnitudes.

        ``bucket`` is the bucket size, or None for one bucket. Raises `WireError` unless the whole encoding is canonical.
        """
        packed = self.read(body, start, d)
        if self.coding == "fixed":
            return magnitudes_of(unpacked(packed), self.fixed.s, bucket)
        if isinstance(packed, np.ndarray):
            magnitudes, form = magnitudes_of(packed, self.fixed.s, bucket), _suiting(packed)
        else:
            magnitudes = packed.measured(self.fixed.s, bucket)
            form = _ENTRIES if 0 < int(magnitudes.some.sum()) * _SPARSE <= d else _WORDS
        if body[start] == _FIXED:
            canonical = self.write(unpacked(packed)) == body[start:]
        else:
            canonical = body[start] == form and len(body) - start - 1 < self.fixed.size(d)
        if not canonical:
            raise WireError("the levels must be in the form that suits them")
        return magnitudes

    def add(
        self, out: npt.NDArray[np.floating], packed: Sequence[PackedLevels], steps: npt.NDArray[np.floating], bucket: int | None
    ) -> None:
        """Add m parsed vectors of quantisation levels, times their per-bucket step sizes ``steps`` (m, n), to ``out`` in place.

        The order is the same on every processor: first the rANS-coded vectors, then the others, each in the given order.
        """
        steps = steps.astype(out.dtype)
        for vector, row in zip(packed, steps, strict=True):
            if isinstance(vector, CodedLevels):
                add_levels(out, vector.levels(), row, bucket)
        for vector, row in zip(packed, steps, strict=True):
            if isinstance(vector, LevelEntries):
                vector.add_to(out, row, bucket)
            elif isinstance(vector, np.ndarray):
                add_levels(out, vector, row, bucket)

    def reader(self, body: bytes, start: int, d: int, steps: npt.NDArray[np.floating], bucket: int | None) -> Reader | None:
        """Return a function that decodes any slice of the d quantisation levels at ``body[start:]``, which must be valid.

        The function multiplies each level by its bucket's step size in ``steps``. Returns None instead if the levels are in the
        plain ANS code, which has no random access.
        """

        def scaled(levels: Callable[[int, int], Levels], unit: int) -> Reader:
            return aligned(lambda a, b: levels(a, b).astype(steps.dtype) * spread(steps, bucket, a, b), unit, d)

        if self.coding == "fixed" or body[start] == _FIXED:
            fixed, data = self.fixed, cast("bytes", memoryview(body)[start + (self.coding == "entropy") :])
            return scaled(lambda a, b: fixed.unpack(fixed.part(data, d, a, b), b - a), 8)
        if body[start] == _WIDE:
            return None
        packed = self.read(body, start, d)
        if isinstance(packed, LevelEntries):
            return entries_reader(packed.index, packed.values.astype(steps.dtype) * steps[packed.index // (bucket or d)])
        if isinstance(packed, CodedLevels):
            return scaled(packed.part, SEGMENT)
        level = packed[0]  # all are the same
        return scaled(lambda a, b: np.full(b - a, level), 1)

    def _read_entries(self, body: bytes, start: int, d: int) -> LevelEntries:
        if len(body) < start + _SIZES.size:
            raise WireError("truncated entries")
        k, size = _SIZES.unpack_from(body, start)
        start += _SIZES.size
        if not 0 < k * _SPARSE <= d or len(body) < start + size:
            raise WireError(f"entries must be 1 to {d // _SPARSE}, with {size} bytes of positions, got {k}")
        index = read_positions(body[start : start + size], k, d, "entropy")
        entry_levels = self.measured(body, start + size, k, None)
        if entry_levels.some[0] != k:
            raise WireError("a level of zero is no entry")
        return LevelEntries(d, index, unpacked(self.read(body, start + size, k)))


def unpacked(packed: PackedLevels) -> Levels:
    """Return quantisation levels as a dense array, shape (d,), whether they are rANS-coded, sparse or already dense."""
    return packed if isinstance(packed, np.ndarray) else packed.levels()


def _suiting(levels: Levels) -> int:
    """Return the ID of the code for these quantisation levels: sparse if few are non-zero, else rANS if they fit, else ANS."""
    if 0 < int(np.count_nonzero(levels)) * _SPARSE <= levels.size:
        return _ENTRIES
    low, high = int(levels.min()), int(levels.max())
    return _WORDS if high - low < RANGE and max(-low, high) <= LARGEST else _WIDE

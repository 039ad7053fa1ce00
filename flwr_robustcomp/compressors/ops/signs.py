"""Counts, weighted sums and inner products of sign vectors stored as bitmaps, bit-identical on every processor.

For vectors over {-1, 1}, the inner product over B coordinates is B minus twice the number of differing bits. Over {-1, 0, 1},
it is the number of coordinates where both are non-zero, minus twice the number of those with opposite signs.

Each vector has one scale per block of coordinates. For reproducible rounding, an inner product is computed over short index
ranges (`Pieces`). On each range, the integer inner product of the signs is multiplied by the first vector's scale, then by the
second's, and the results are added in order. With one scale per vector, the integers are summed first.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.ops import accelerator
from flwr_robustcomp.compressors.ops.bitmaps import Bitmaps, blocks_in
from flwr_robustcomp.compressors.ops.namespace import (
    Array,
    Doubles,
    Floats,
    Integers,
    contiguous,
    count_bits,
    namespace,
    sum_in_order,
    to_device,
    to_host,
)
from flwr_robustcomp.compressors.ops.norms import total

PIECE = 4096
"""Inner products of sign vectors are summed this many coordinates at a time. It fixes the rounding, so it must not change."""


@dataclass(frozen=True)
class Pieces:
    """The p index ranges (pieces) in which a sign vector is summed: at most `PIECE` long, and each within one block.

    Attributes
    ----------
    starts : numpy.ndarray, shape (p + 1,), int64
        The start of each piece, followed by the end of the last.
    blocks : numpy.ndarray, shape (p,), int64
        The index of each piece's block, which is a run of coordinates that share a scale.

    Examples
    --------
    >>> from flwr_robustcomp.compressors.ops.signs import Pieces
    >>> pieces = Pieces.of([5000, 3])
    >>> pieces.starts.tolist(), pieces.blocks.tolist()
    ([0, 4096, 5000, 5003], [0, 0, 1])
    """

    starts: Integers
    blocks: Integers

    @classmethod
    def of(cls, sizes: Sequence[int]) -> Pieces:
        """Cut consecutive blocks of coordinates, of these positive ``sizes``, into pieces of at most `PIECE` coordinates."""
        lengths = np.asarray(sizes, np.int64)
        counts = -(-lengths // PIECE)
        blocks = np.repeat(np.arange(lengths.size, dtype=np.int64), counts)
        within = np.arange(blocks.size) - np.repeat(np.cumsum(counts) - counts, counts)  # the number of a piece in its block
        starts = np.repeat(np.cumsum(lengths) - lengths, counts) + within * PIECE
        return cls(np.append(starts, lengths.sum()), blocks)

    def __len__(self) -> int:
        return self.blocks.size

    @property
    def sizes(self) -> list[int]:
        """The sizes of the blocks."""
        return cast("list[int]", self.by_block(np.diff(self.starts)).tolist())

    def by_block(self, counts: npt.NDArray[np.integer]) -> Integers:
        """Sum the rows of ``counts`` by block. Each block of coordinates is cut into pieces, and each piece has one row."""
        first = np.flatnonzero(np.diff(self.blocks, prepend=-1))
        return np.asarray(np.add.reduceat(counts, first, axis=0, dtype=np.int64))


def alike(sizes: Sequence[int], most: int) -> Iterator[tuple[int, int, int, int]]:
    """Batch a bitmap's consecutive blocks of equal size; yield (first block's index, block count, start bit, block size).

    ``sizes`` are in bits. A batch has at most ``most`` 64-bit words. A larger block is yielded in parts, each with its own
    start and size.
    """
    block = start = 0
    while block < len(sizes):
        size, count = sizes[block], 1
        if size % 8 == 0:
            while block + count < len(sizes) and sizes[block + count] == size and (count + 1) * -(-size // 64) <= most:
                count += 1
        if count > 1:
            yield block, count, start, size
        else:
            for offset in range(0, size, 64 * most):
                yield block, 1, start + offset, min(64 * most, size - offset)
        block, start = block + count, start + count * size


# Weighted sums of packed signs, without unpacking a vector: the same bits on every processor.
#
# Vectors are taken in groups of eight. At each coordinate a group's signs form one byte, which indexes a table of the 256 sums
# ((+-w_1 +- w_2 +- w_3) + (+-w_4 +- w_5 +- w_6)) + (+-w_7 +- w_8). The groups are added to the accumulator in order. So one
# addition serves eight vectors, and the summation order depends only on the order of the vectors. The eight sums of three
# weights fit in one SIMD register, which lets a kernel look up eight coordinates at once.

GROUP = 8
"""Sign vectors are added this many at a time: their bits at one coordinate form a byte, which indexes a table of sums."""

_THIRD = 3
"""The weights of eight sign vectors are summed in groups of this many (3 + 3 + 2), to round exactly as the C kernel does."""

_COORDINATES = 1 << 17
"""Coordinates processed at a time in a sum of sign vectors; it balances call overhead against cache size."""

_STEPS = ((7, 0x00AA00AA00AA00AA), (14, 0x0000CCCC0000CCCC), (28, 0x00000000F0F0F0F0))
"""Shifts and masks that transpose 8 x 8 bits in a word (Warren, Hacker's Delight, section 7-3)."""


def accumulate_signs(out: Floats, bitmaps: Sequence[bytes], weights: Floats) -> None:
    """Add the weighted sum of m packed sign vectors to ``out``, shape (d,), float32 or float64, in place.

    Each bitmap has ceil(d / 8) bytes, with bit 1 for +1 and bit 0 for -1. ``weights`` has shape (m,). The rounding error is at
    most (m / 8 + 8) eps sum_i |w_i|, where eps is the machine epsilon of ``out``.
    """
    if len(bitmaps):
        accumulate_block_signs(out, Bitmaps.of_bytes(bitmaps), weights[:, None], [out.size])


def accumulate_block_signs(out: Array, bitmaps: Bitmaps, weights: Floats, sizes: Sequence[int]) -> None:
    """Add m packed sign vectors to ``out`` like `accumulate_signs`, but with one weight per vector and block.

    ``sizes`` gives the n consecutive blocks and sums to d. ``weights`` has shape (m, n).
    """
    _add(out, bitmaps, np.ascontiguousarray(weights.T, f"f{out.itemsize}"), np.cumsum(sizes, dtype=np.int64))


@accelerator.add_signs
def _add(out: Array, bitmaps: Bitmaps, weights: Floats, ends: Integers) -> None:
    """Add m sign bitmaps to ``out``; ``weights[j, i]`` scales bitmap i in block j, which ends at index ``ends[j]``."""
    xp = namespace(out)
    for start in range(0, len(out), _COORDINATES):
        stop = min(start + _COORDINATES, len(out))
        first_block, last_block = np.searchsorted(ends, [start, stop - 1], side="right")
        blocks = slice(first_block, last_block + 1)
        inside = np.diff(np.minimum(ends[blocks], stop), prepend=start)
        tables = to_device(np.repeat(np.arange(inside.size), inside), out)
        for first in range(0, len(bitmaps), GROUP):
            group = slice(first, first + GROUP)
            sums = signed_sums(to_device(weights[blocks, group], out))  # (blocks, 256)
            codes = codes_of(bitmaps.take(group).stacked(start // 8, (stop + 7) // 8))[: stop - start]
            out[start:stop] += xp.take(sums, tables * sums.shape[1] + codes)


def signed_sums(weights: Array) -> Array:
    """For each row of k <= 8 weights, return all 2**k sums of +-w_i; sum j has +w_i if bit i of j is set, else -w_i."""
    return _sums(weights, -weights)


def subset_sums(weights: Array) -> Array:
    """For each row of k <= 8 weights, return the sums of all 2**k subsets; sum j includes w_i if bit i of j is set."""
    return _sums(weights, namespace(weights).zeros_like(weights))


def _sums(if_set: Array, if_clear: Array) -> Array:
    """For each row, return all 2**k sums that take term i from column i of either ``if_set`` or ``if_clear``, both (n, k).

    Sum j uses ``if_set`` where bit i of j is set. Terms are added in groups of three, to round as the C kernel does.
    """
    partial_sums, *others = [
        _in_order(if_set[:, k : k + _THIRD], if_clear[:, k : k + _THIRD]) for k in range(0, if_set.shape[1], _THIRD)
    ]
    for third in others:
        partial_sums = (partial_sums[:, None, :] + third[:, :, None]).reshape(len(if_set), -1)
    return partial_sums


def _in_order(if_set: Array, if_clear: Array) -> Array:
    """For each row, return all 2**k sums that take term i from column i of either ``if_set`` or ``if_clear``, both (n, k).

    Sum j uses ``if_set`` where bit i of j is set. Terms are added from left to right.
    """
    xp = namespace(if_set)
    sums = xp.stack([if_clear[:, 0], if_set[:, 0]], 1)
    for with_bit, without in zip(if_set.T[1:], if_clear.T[1:], strict=True):
        sums = xp.concatenate([sums + without[:, None], sums + with_bit[:, None]], axis=1)
    return sums


def codes_of(group: Array) -> Array:
    """Transpose k <= 8 bitmaps, shape (k, ...), to one byte per coordinate, whose bit i comes from bitmap i."""
    xp = namespace(group)
    group = group.reshape(len(group), -1)
    columns = xp.zeros((group.shape[1], GROUP), dtype=xp.uint8, device=group.device)
    columns[:, : len(group)] = group.T
    words = columns.view(xp.int64)[:, 0]
    for shift, mask in _STEPS:
        swapped = (words ^ words >> shift) & mask
        words ^= swapped ^ swapped << shift
    return columns.reshape(-1)


# Inner products of packed signs with one dense vector, without unpacking a vector: the same bits on every processor.
#
# The 16 signed sums ((+-x_1 +- x_2) +- x_3) +- x_4 of every four coordinates are tabulated once for all vectors. The 16 terms
# of a 64-bit word are added pairwise, upper half to lower half. A piece's words are added in order, and pieces by `total`.


def sign_dots(bitmaps: Bitmaps, x: Array, sizes: Sequence[int]) -> Doubles:
    """Return the inner products of m sign bitmaps with the float64 vector x, separately on n blocks, shape (m, n).

    Each bitmap has ceil(d / 8) bytes, with bit 1 for +1 and bit 0 for -1. ``sizes`` gives the n consecutive blocks and sums to
    d. The rounding error is at most (70 + log2 d) 2^-53 sum_j |x_j|.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.ops.signs import Bitmaps, sign_dots
    >>> sign_dots(Bitmaps.of_bytes([bytes([0b101])]), np.array([1.0, 2.0, 4.0]), [2, 1]).tolist()
    [[-1.0, 4.0]]
    """
    pieces = Pieces.of(sizes)
    piece_dots = _piece_dots(contiguous(x), bitmaps, pieces)
    if len(pieces) > len(sizes):
        ends = np.searchsorted(pieces.blocks, np.arange(1, len(sizes)))
        piece_dots = np.stack([total(part) for part in np.split(piece_dots, ends)])
    return np.ascontiguousarray(piece_dots.T)


@accelerator.piece_dots
def _piece_dots(x: Array, bitmaps: Bitmaps, pieces: Pieces) -> Doubles:
    """Return the inner products of m sign bitmaps with x in each of the p pieces, shape (p, m)."""
    xp = namespace(x)
    rows = bitmaps.stacked()
    m = len(rows)
    dots = np.zeros((len(pieces), m))
    for piece, (start, stop) in enumerate(pairwise(pieces.starts.tolist())):
        packed = blocks_in(rows, start, stop - start, 1).reshape(m, -1)
        padded = xp.zeros(8 * packed.shape[1], dtype=x.dtype, device=x.device)
        padded[: stop - start] = x[start:stop]
        sums = signed_sums(padded.reshape(-1, 4))  # 16 for each four coordinates
        codes = xp.stack([packed & 15, packed >> 4], 2).reshape(m, -1)
        terms = xp.take(sums, 16 * xp.arange(len(sums), device=x.device) + codes).reshape(m, -1, 16)  # (m, words, 16)
        for half in (8, 4, 2, 1):
            terms = terms[..., :half] + terms[..., half:]
        dots[piece] += to_host(sum_in_order(terms))[:, 0]
    return dots


def rounded_dots(bitmaps: Bitmaps, x: Floats, sizes: Integers) -> Doubles:
    """Return `sign_dots` for a NumPy vector x rounded to 12 bits in each block, which is several times as fast.

    A rotated block has no outliers, so a cosine changes by about 0.001 / sqrt(d): a thousandth of what chance does.
    """
    peaks = np.maximum.reduceat(abs(x), np.cumsum(sizes) - sizes)
    units = np.maximum(peaks / 2047, np.finfo(x.dtype).tiny)
    rounded = np.rint(x / np.repeat(units, sizes)).astype(np.int16)
    return np.asarray(_integer_dots(rounded, bitmaps, sizes) * units)


@accelerator.integer_dots
def _integer_dots(x: npt.NDArray[np.int16], bitmaps: Bitmaps, sizes: Integers) -> Doubles:
    return sign_dots(bitmaps, x.astype(np.float64), sizes.tolist())


_WORDS = 512
"""To compute a Gram matrix, this many 64-bit words of each sign bitmap are compared at once: 0.8 MB for 200 vectors."""


def gram(plus: Bitmaps, minus: Bitmaps | None, scales: Doubles, sizes: Sequence[int], rows: int | None = None) -> Doubles:
    """Return the symmetric Gram matrix of m scaled sign vectors, shape (m, m).

    ``plus`` and ``minus`` mark the positive and the negative entries; without ``minus``, no entry is zero. ``scales`` has one
    for each vector and each block of these ``sizes``. With ``rows``, only so many rows and columns are defined.
    """
    m, n = scales.shape
    by_block = np.ascontiguousarray(scales.T) if n > 1 else np.ones((1, m))  # (n, m)
    products = _upper_gram(plus, minus, by_block, Pieces.of(sizes), m if rows is None else rows)
    if n == 1:
        products *= scales
        products *= scales[:, 0]
    return np.asarray(np.triu(products) + np.triu(products, 1).T)


@accelerator.upper_gram
def _upper_gram(plus: Bitmaps, minus: Bitmaps | None, scales: Doubles, pieces: Pieces, wanted: int) -> Doubles:
    """Return the first ``wanted`` rows of the Gram matrix, of which only the upper triangle is valid."""
    m = len(plus)
    products = np.zeros((m, m))
    above = plus.stacked()
    below = None if minus is None else minus.stacked()
    one_scale = len(scales) == 1  # then whole numbers are added, in any order
    for first, count, start, size in alike(pieces.sizes if one_scale else np.diff(pieces.starts).tolist(), _WORDS):
        weights = scales[[0] if one_scale else pieces.blocks[first : first + count]].T  # (m, count)
        some = contiguous(blocks_in(above, start, size, count))  # (m, count, bytes)
        if below is not None:
            negative = contiguous(blocks_in(below, start, size, count))
            some = some | negative
        for i in range(wanted):
            if below is None:
                agree = size - 2.0 * _counts(some[i:] ^ some[i])
            else:
                both = some[i:] & some[i]
                agree = _counts(both) - 2.0 * _counts(both & (negative[i:] ^ negative[i]))
            for term in (agree * weights[i] * weights[i:]).T:
                products[i, i:] += term
    return products


def _counts(packed: Array) -> Integers:
    """Count the set bits along the last axis, (k, count, bytes) -> (k, count)."""
    return to_host(count_bits(packed).sum(2, dtype=namespace(packed).int32))

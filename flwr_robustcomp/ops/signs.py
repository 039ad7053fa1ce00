"""Weighted sums, trimmed sums and inner products of sign vectors stored as bitmaps, bit-identical on every processor.

For vectors over {-1, 1}, the inner product over B coordinates is B minus twice the number of differing bits. Over {-1, 0, 1},
it is the number of coordinates where both are non-zero, minus twice the number of those with opposite signs.

Each vector has one scale per block of coordinates. For reproducible rounding, an inner product is computed over short index
ranges (`Pieces`). On each range, the integer inner product of the signs is multiplied by the first vector's scale, then by the
second's, and the results are added in order. With one scale per vector, the integers are summed first.

The coordinate-wise trimmed mean of scaled sign vectors, computed with bit-sliced counters instead of sorting. At one
coordinate, k vectors have the values s_i e_i, with signs e_i in {-1, 0, 1} and scales s_i >= 0. Number the vectors by
decreasing scale. If vector i is the r-th with a positive value, r - 1 values lie above it and k - r below. So with b values
trimmed from each end, it survives if b < r <= k - b. The same rule holds among the negatives. Zeros add nothing, and ties are
equal values, so their order does not affect the sum.

Each coordinate counts the positives and the negatives seen so far. These counters can saturate at b + 1, which suffices to test
r > b. To test r > k - b, write r = i - q, where q counts the non-positive vectors up to i. The test becomes q < i - (k - b),
which can hold only for the last b vectors, and compares q with at most b. The counters are bit-sliced: a word holds one binary
digit of 64 counters, so an increment takes one XOR per digit.

Once a coordinate has more than b positives and more than b negatives, all later values survive: r > b and q > b >= i - (k - b).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.bitmaps import Bitmaps, blocks_in
from flwr_robustcomp.ops.namespace import (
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
from flwr_robustcomp.ops.norms import total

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
    >>> from flwr_robustcomp.ops.signs import Pieces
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
    >>> from flwr_robustcomp.ops.signs import Bitmaps, sign_dots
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


_RANKED_WORDS = 1 << 11
"""How many 64-bit words of each vector's sign bits NumPy processes at once. A few hundred such chunks fit in a core's cache."""

Words = npt.NDArray[np.uint64]
_ALL = np.uint64(0xFFFF_FFFF_FFFF_FFFF)


def add_uncut(
    out: Floats,
    plus: Bitmaps,
    minus: Bitmaps | None,
    sizes: Sequence[int],
    order: Integers,
    weights: Floats,
    cut: int,
) -> tuple[Integers, Integers]:
    """Add the coordinate-wise trimmed sum of k sign vectors, given as NumPy's bitmaps ``plus`` and ``minus``, to ``out``.

    A vector consists of blocks of these ``sizes``, each with its own scale. In each, ``order`` ranks the vectors by
    scale and ``weights`` holds the sorted scales. ``cut`` values are trimmed from each end of every coordinate. Returns the
    counts of non-zero and of untrimmed entries, each shape (blocks, k).
    """
    above = plus.stacked()
    below = None if minus is None else minus.stacked()
    counts = np.zeros((2, *order.shape), np.int64)
    for block, count, start, size in alike(sizes, _RANKED_WORDS):
        blocks, block_order = slice(block, block + count), order[block : block + count].T  # (k, count)
        positive = _ranked(blocks_in(above, start, size, count), block_order)  # (k, count, words)
        negative = (
            _clear_beyond(~positive, size) if below is None else _ranked(blocks_in(below, start, size, count), block_order)
        )
        uncut = _uncut(positive, negative, cut, zeros=minus is not None)
        _add_scales(out[start : start + size * count].reshape(count, size), weights[blocks], *uncut)
        for tally, (up, down) in zip(counts, ((positive, negative), uncut), strict=True):
            ranked = np.bitwise_count(up | down).sum(axis=2, dtype=np.int64)
            in_order = np.empty_like(ranked)
            np.put_along_axis(in_order, block_order, ranked, axis=0)
            tally[blocks] += in_order.T
    return counts[0], counts[1]


def _ranked(packed: npt.NDArray[np.uint8], order: npt.NDArray[np.intp]) -> Words:
    """Reorder k vectors' sign bitmaps, shape (k, blocks, bytes). ``order``, shape (k, blocks), gives each block's ranking."""
    return np.asarray(np.take_along_axis(np.ascontiguousarray(packed).view(np.uint64), order[:, :, None], axis=0))


def _clear_beyond(words: Words, size: int) -> Words:
    """Zero all but the first ``size`` bits of the last axis in place, and return the words."""
    if size % 64:
        words[..., -1] &= np.uint64((1 << size % 64) - 1)
    return words


class _Counters:
    """One counter per coordinate, bit-sliced: each uint64 holds one binary digit of 64 counters.

    They stop at b + 1, where b values are trimmed from each end. The bitmap ``full`` marks the counters that have stopped.
    """

    def __init__(self, b: int, shape: tuple[int, ...]) -> None:
        self._first = (1 << (b + 1).bit_length()) - (b + 1)  # from here b + 1 steps overflow
        self._digits = [np.full(shape, _ALL * np.uint64(self._first >> k & 1)) for k in range((b + 1).bit_length())]
        self._carry, self._both = np.empty(shape, np.uint64), np.empty(shape, np.uint64)
        self.full = np.zeros(shape, np.uint64)

    def add(self, bits: Words) -> None:
        """Increment the counters whose bit is set in ``bits``."""
        self._carry[:] = bits
        for digit in self._digits:
            np.bitwise_and(digit, self._carry, out=self._both)
            digit ^= self._carry
            self._carry, self._both = self._both, self._carry
        self.full |= self._carry

    def below(self, count: int) -> Words:
        """Return a bitmap of the counters whose value is below ``count``, which must be below their saturation value."""
        wanted, less, equal = self._first + count, np.zeros_like(self.full), ~self.full
        for k in reversed(range(len(self._digits))):
            if wanted >> k & 1:
                less |= equal & ~self._digits[k]
                equal &= self._digits[k]
            else:
                equal &= ~self._digits[k]
        return less


def _uncut(positive: Words, negative: Words, cut: int, *, zeros: bool) -> tuple[Words, Words]:
    """Return bitmaps of the positive and negative entries left after trimming ``cut`` values from each end of a coordinate.

    The vectors must be sorted by decreasing scale. ``zeros`` says whether entries can be zero.
    """
    if not cut:
        return positive, negative
    k, shape = len(positive), positive.shape[1:]
    positives, negatives = _Counters(cut, shape), _Counters(cut, shape)
    # Without zeros, what is not positive is negative.
    not_positives, not_negatives = (_Counters(cut, shape), _Counters(cut, shape)) if zeros else (negatives, positives)
    kept = np.empty_like(positive), np.empty_like(negative)
    for i in range(k):
        positives.add(positive[i])
        negatives.add(negative[i])
        if zeros:
            not_positives.add(~positive[i])
            not_negatives.add(~negative[i])
        np.bitwise_and(positive[i], positives.full, out=kept[0][i])
        np.bitwise_and(negative[i], negatives.full, out=kept[1][i])
        if (late := i + 1 - (k - cut)) > 0:
            kept[0][i] &= ~not_positives.below(late)
            kept[1][i] &= ~not_negatives.below(late)
    return kept


def _add_scales(out: Floats, weights: Floats, positive: Words, negative: Words) -> None:
    """Add sum_i weights[:, i] (positive[i] - negative[i]) to ``out``, shape (blocks, size); both signs are given as bitmaps."""
    count, size = out.shape
    for first in range(0, len(positive), GROUP):
        sums = subset_sums(weights[:, first : first + GROUP])  # (count, 256)
        tables = np.arange(0, sums.size, sums.shape[1])[:, None]
        up, down = (
            sums.reshape(-1).take(codes_of(side[first : first + GROUP].view(np.uint8)).reshape(count, -1)[:, :size] + tables)
            for side in (positive, negative)
        )
        out += up - down

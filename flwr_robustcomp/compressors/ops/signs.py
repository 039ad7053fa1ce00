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
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.bits import bitmap_rows, count_bits, packed_size, words_at
from flwr_robustcomp.compressors.ops.columns import RUN, Signs, scale_of
from flwr_robustcomp.compressors.ops.norms import total

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "GROUP",
    "PIECE",
    "Pieces",
    "SignCounts",
    "accumulate_block_signs",
    "accumulate_signs",
    "alike",
    "among_zeros",
    "bitmap_counts",
    "clear_beyond",
    "codes_of",
    "dense_counts",
    "sign_dots",
    "sign_products",
    "signed_sums",
    "subset_sums",
    "words_of",
]

PIECE = 4096
"""Inner products of sign vectors are summed this many coordinates at a time. It fixes the rounding, so it must not change."""

Integers = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]
Bytes = npt.NDArray[np.uint8]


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


def words_of(bitmaps: Bytes, start: int, size: int, count: int) -> Words:
    """Read ``count`` consecutive blocks of ``size`` bits from each of k bitmaps, beginning at bit ``start``.

    Each block is zero-padded to whole uint64 words, so the result has shape (k, count, ceil(size / 64)).
    """
    rows = bitmaps[:, start // 8 : packed_size(start + size * count)]
    if start % 8:  # only after a block of fewer than eight coordinates
        bits = np.unpackbits(rows, axis=1, bitorder="little")[:, start % 8 :][:, : size * count]
        rows = np.packbits(bits, axis=1, bitorder="little")
    blocks = rows.reshape(len(rows), count, -1)
    return clear_beyond(np.pad(blocks, ((0, 0), (0, 0), (0, -blocks.shape[2] % 8))).view(np.uint64), size)


def clear_beyond(words: Words, size: int) -> Words:
    """Zero all but the first ``size`` bits in each row (last axis) of the uint64 array ``words``, in place, and return it."""
    if size % 64:
        words[..., -1] &= np.uint64((1 << size % 64) - 1)
    return words


SignCounts = tuple[int, int, int]
"""The numbers of (negative, zero, positive) entries in a vector; -0.0 counts as zero."""


def dense_counts(values: Tensor) -> SignCounts:
    """Count the negative, zero and positive entries of a finite vector."""
    positive, non_zero = int((values > 0).sum()), int(torch.count_nonzero(values))
    return non_zero - positive, values.numel() - non_zero, positive


def bitmap_counts(bitmap: bytes, d: int) -> SignCounts:
    """Count the (negative, zero, positive) entries of d packed signs. Bit 1 is +1, bit 0 is -1; padding bits must be 0."""
    positive = count_bits(bitmap)
    return d - positive, 0, positive


def among_zeros(counts: SignCounts, d: int) -> SignCounts:
    """Extend the sign counts of a sparse vector's stored values to all d entries, counting the rest as zeros."""
    negative, _, positive = counts
    return negative, d - negative - positive, positive


# Weighted sums of packed signs, without unpacking a vector: the same bits on every processor.
#
# Vectors are taken in groups of eight. At each coordinate a group's signs form one byte, which indexes a table of the 256 sums
# ((+-w_1 +- w_2 +- w_3) + (+-w_4 +- w_5 +- w_6)) + (+-w_7 +- w_8). The groups are added to the accumulator in order. So one
# addition serves eight vectors, and the summation order depends only on the order of the vectors. The eight sums of three
# weights fit in one SIMD register, which lets a kernel look up eight coordinates at once.

GROUP = 8
"""Sign vectors are added this many at a time: their bits at one coordinate form a byte, which indexes a table of sums."""

_THIRD = 3
"""NumPy sums the weights of eight sign vectors in groups of this many (3 + 3 + 2), to round exactly as the C kernel does."""

_COORDINATES = 1 << 17
"""Coordinates processed at a time when NumPy sums sign vectors; it balances call overhead against cache size."""

_STEPS = ((7, 0x00AA00AA00AA00AA), (14, 0x0000CCCC0000CCCC), (28, 0x00000000F0F0F0F0))
"""Shifts and masks that transpose 8 x 8 bits in a word (Warren, Hacker's Delight, section 7-3)."""

Floats = npt.NDArray[np.floating]


def accumulate_signs(out: Floats, bitmaps: Sequence[bytes], weights: Floats) -> None:
    """Add the weighted sum of m packed sign vectors to ``out``, shape (d,), float32 or float64, in place.

    Each bitmap has ceil(d / 8) bytes, with bit 1 for +1 and bit 0 for -1. ``weights`` has shape (m,). The rounding error is at
    most (m / 8 + 8) eps sum_i |w_i|, where eps is the machine epsilon of ``out``.
    """
    accumulate_block_signs(out, bitmaps, weights[:, None], [out.size])


def accumulate_block_signs(out: Floats, bitmaps: Sequence[bytes], weights: Floats, sizes: Sequence[int]) -> None:
    """Add m packed sign vectors to ``out`` like `accumulate_signs`, but with one weight per vector and block.

    ``sizes`` gives the n consecutive blocks and sums to d. ``weights`` has shape (m, n).
    """
    if not len(bitmaps):
        return
    by_block = np.ascontiguousarray(weights.T, out.dtype)  # (n, m)
    ends = np.cumsum(sizes, dtype=np.int64)
    add = kernels.kernel(f"add_signs_f{8 * out.itemsize}")
    if add is None or not out.flags.c_contiguous:
        _add(out, bitmaps, by_block, ends)
        return
    bodies = kernels.addresses(bitmaps)
    kernels.in_parts(
        lambda start, stop: add(
            kernels.address(out), start, stop, bodies, len(bitmaps), kernels.address(by_block), kernels.address(ends), ends.size
        ),
        out.size,
        steps=out.size * len(bitmaps) // GROUP,
    )


def _add(out: Floats, bitmaps: Sequence[bytes], weights: Floats, ends: npt.NDArray[np.int64]) -> None:
    """Add m sign bitmaps to ``out`` in NumPy; ``weights[j, i]`` scales bitmap i in block j, which ends at index ``ends[j]``."""
    for first in range(0, len(bitmaps), GROUP):
        group = bitmap_rows(bitmaps[first : first + GROUP])
        sums = signed_sums(weights[:, first : first + GROUP])  # (n, 256)
        for start in range(0, out.size, _COORDINATES):
            stop = min(start + _COORDINATES, out.size)
            codes = codes_of(group[:, start // 8 : packed_size(stop)])[: stop - start]
            first_piece, last = np.searchsorted(ends, [start, stop - 1], side="right")
            if first_piece < last:
                inside = np.diff(np.minimum(ends[first_piece : last + 1], stop), prepend=start)
                codes = codes + np.repeat(np.arange(0, sums.shape[1] * inside.size, sums.shape[1]), inside)
            out[start:stop] += sums[first_piece : last + 1].reshape(-1).take(codes)


def signed_sums(weights: Floats) -> Floats:
    """For each row of k <= 8 weights, return all 2**k sums of +-w_i; sum j has +w_i if bit i of j is set, else -w_i."""
    return _sums(weights, -weights)


def subset_sums(weights: Floats) -> Floats:
    """For each row of k <= 8 weights, return the sums of all 2**k subsets; sum j includes w_i if bit i of j is set."""
    return _sums(weights, np.zeros_like(weights))


def _sums(if_set: Floats, if_clear: Floats) -> Floats:
    """For each row, return all 2**k sums that take term i from column i of either ``if_set`` or ``if_clear``, both (n, k).

    Sum j uses ``if_set`` where bit i of j is set. Terms are added in groups of three, to round as the C kernel does.
    """
    partial_sums, *others = [
        _in_order(if_set[:, k : k + _THIRD], if_clear[:, k : k + _THIRD]) for k in range(0, if_set.shape[1], _THIRD)
    ]
    for third in others:
        partial_sums = (partial_sums[:, None, :] + third[:, :, None]).reshape(len(if_set), -1)
    return partial_sums


def _in_order(if_set: Floats, if_clear: Floats) -> Floats:
    """For each row, return all 2**k sums that take term i from column i of either ``if_set`` or ``if_clear``, both (n, k).

    Sum j uses ``if_set`` where bit i of j is set. Terms are added from left to right.
    """
    sums = np.stack([if_clear[:, 0], if_set[:, 0]], axis=1)
    for with_bit, without in zip(if_set.T[1:], if_clear.T[1:], strict=True):
        sums = np.concatenate([sums + without[:, None], sums + with_bit[:, None]], axis=1)
    return sums


def codes_of(group: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
    """Transpose k <= 8 bitmaps, shape (k, ...), to one byte per coordinate, whose bit i comes from bitmap i."""
    group = group.reshape(len(group), -1)
    columns = np.zeros((group.shape[1], GROUP), np.uint8)
    columns[:, : len(group)] = group.T
    words = columns.view("<u8")[:, 0]
    for shift, mask in _STEPS:
        swapped = (words ^ words >> np.uint64(shift)) & np.uint64(mask)
        words ^= swapped ^ swapped << np.uint64(shift)
    return columns.reshape(-1)


# Inner products of packed signs with one dense vector, without unpacking a vector: the same bits on every processor.
#
# The 16 signed sums ((+-x_1 +- x_2) +- x_3) +- x_4 of every four coordinates are tabulated once for all vectors. The 16 terms
# of a 64-bit word are added pairwise, upper half to lower half. A piece's words are added in order, and pieces by `total`.

_QUARTETS = 16
"""The number of 4-bit groups in a uint64. An inner product with a sign bitmap makes one table lookup per group."""

_SHIFTS = np.arange(0, 64, 4, dtype=np.uint64)

Doubles = npt.NDArray[np.float64]


def sign_dots(bitmaps: Sequence[bytes], x: Doubles, sizes: Sequence[int]) -> Doubles:
    """Return the inner products of m sign bitmaps with the dense vector x, separately on n coordinate blocks, shape (m, n).

    Each bitmap has ceil(d / 8) bytes, with bit 1 for +1 and bit 0 for -1. ``sizes`` gives the n consecutive blocks and sums to
    d. The rounding error is at most (70 + log2 d) 2^-53 sum_j |x_j|.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.ops.signs import sign_dots
    >>> sign_dots([bytes([0b101])], np.array([1.0, 2.0, 4.0]), [2, 1]).tolist()
    [[-1.0, 4.0]]
    """
    pieces, m = Pieces.of(sizes), len(bitmaps)
    x = np.ascontiguousarray(x)
    piece_dots = np.zeros((len(pieces), m))
    if (dot := kernels.kernel("dot_signs")) is None:
        _dot_with_numpy(piece_dots, bitmaps, x, pieces)
    else:
        place, bodies = kernels.address, kernels.addresses(bitmaps)
        kernels.in_parts(
            lambda first, last: dot(place(piece_dots), first, last, bodies, m, place(x), place(pieces.starts)),
            len(pieces),
            steps=m * x.size // 4,
            unit=1,
        )
    if len(pieces) > len(sizes):
        ends = np.searchsorted(pieces.blocks, np.arange(1, len(sizes)))
        piece_dots = np.stack([total(part) for part in np.split(piece_dots, ends)])
    return np.ascontiguousarray(piece_dots.T)


def _dot_with_numpy(out: Doubles, bitmaps: Sequence[bytes], x: Doubles, pieces: Pieces) -> None:
    """Add the inner products of m sign bitmaps with x to ``out``, one row per coordinate range in ``pieces``, with NumPy."""
    if not bitmaps:
        return
    rows = bitmap_rows(bitmaps)
    for out_row, start, stop in zip(out, pieces.starts[:-1].tolist(), pieces.starts[1:].tolist(), strict=True):
        words = words_of(rows, start, stop - start, 1)[:, 0]  # (m, words)
        padded = np.zeros(64 * words.shape[1])
        padded[: stop - start] = x[start:stop]
        sums = signed_sums(padded.reshape(-1, 4)).reshape(-1)  # 16 for each four coordinates
        for word, codes in enumerate(words.T):
            places = (codes[:, None] >> _SHIFTS & np.uint64(15)).astype(np.intp) + 16 * np.arange(_QUARTETS)
            terms = sums[256 * word : 256 * (word + 1)].take(places)  # (m, 16)
            while terms.shape[1] > 1:
                half = terms.shape[1] // 2
                terms = terms[:, :half] + terms[:, half:]
            out_row += terms[:, 0]


_TILE = 3
"""The C kernel computes the Gram matrix of sign vectors in square tiles with this many rows and columns."""

_ROOM = 4 * PIECE // 64
"""The scratch space per vector, in 64-bit words, of the C kernel that computes the Gram matrix of sign vectors."""

_WORDS = 512
"""To compute a Gram matrix, NumPy compares this many 64-bit words of each sign bitmap at once: 0.8 MB for 200 vectors."""


def sign_products(signs: Signs, chosen: npt.NDArray[np.intp] | None = None, *, rows: int | None = None) -> Doubles:
    """Return the symmetric float64 Gram matrix of m scaled sign vectors, shape (m, m).

    Parameters
    ----------
    chosen : numpy.ndarray of int, optional
        The indices of sampled runs of 64 coordinates, from which the matrix is estimated. By default it is exact.
    rows : int, optional
        Compute only the first ``rows`` rows and columns; the other entries are undefined.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.ops.columns import Signs
    >>> from flwr_robustcomp.compressors.ops.signs import sign_products
    >>> sign_products(Signs(np.array([[1.0], [2.0]]), [3], [bytes([0b111]), bytes([0b110])])).tolist()
    [[3.0, 2.0], [2.0, 12.0]]
    """
    if chosen is not None:
        return sign_products(_at_runs(signs, chosen), rows=rows) * scale_of(sum(signs.sizes), chosen)
    m, n = signs.scales.shape
    products = np.zeros((m, m))
    scales = np.ascontiguousarray(signs.scales.T) if n > 1 else np.ones((1, m))  # (n, m)
    _add_pairs(products, signs, scales, Pieces.of(signs.sizes), m if rows is None else rows)
    if n == 1:
        products *= signs.scales
        products *= signs.scales[:, 0]
    return np.asarray(np.triu(products) + np.triu(products, 1).T)


def _at_runs(signs: Signs, chosen: npt.NDArray[np.intp]) -> Signs:
    """Cut the sign vectors into runs of 64 coordinates, and keep those with indices in ``chosen``, in ascending order."""
    d, begins, runs = sum(signs.sizes), np.cumsum([0, *signs.sizes[:-1]]), np.sort(chosen)
    edges = np.union1d(runs * RUN, begins[np.isin(begins // RUN, runs)])  # starts of the sampled parts of blocks
    stops = np.minimum(np.append(edges[1:], d), (edges // RUN + 1) * RUN)
    blocks = np.searchsorted(begins, edges, side="right") - 1
    first = np.flatnonzero(np.diff(blocks, prepend=-1))
    plus, minus = (None if side is None else [words_at(body, runs) for body in side] for side in (signs.plus, signs.minus))
    return Signs(signs.scales[:, blocks[first]], np.add.reduceat(stops - edges, first).tolist(), plus or [], minus)


def _add_pairs(products: Doubles, signs: Signs, scales: Doubles, pieces: Pieces, wanted: int) -> None:
    """Add the first ``wanted`` rows of the sign vectors' Gram matrix to ``products``; only the upper triangle is valid.

    ``scales`` (n, m) weights the m vectors in each of n coordinate blocks. ``pieces`` cuts the blocks into ranges to sum.
    """
    add = kernels.kernel("multiply_signs")
    if add is None:
        _add_with_numpy(products, signs, scales, pieces, wanted)
        return
    m, place = len(products), kernels.address
    bodies = kernels.addresses(signs.plus), None if signs.minus is None else kernels.addresses(signs.minus)
    tables = [place(array) for array in (scales, pieces.starts, pieces.blocks)]
    rows = -(-m // _TILE)

    def work(first: int, last: int) -> None:
        room = torch.empty(rows * _TILE * _ROOM, dtype=torch.int64, device="cpu").numpy()  # torch aligns it to a cache line
        add(place(products), first, last, *bodies, m, *tables, len(pieces), place(room), _ROOM)

    tiles = sum(rows - row for row in range(-(-wanted // _TILE)))
    kernels.in_parts(work, tiles, steps=m * m // 2 * (sum(signs.sizes) // 64), unit=1)


def _add_with_numpy(products: Doubles, signs: Signs, scales: Doubles, pieces: Pieces, wanted: int) -> None:
    """Add the upper triangle of the sign vectors' Gram matrix to ``products``; the NumPy fallback of `_add_pairs`."""
    rows, below = bitmap_rows(signs.plus), None if signs.minus is None else bitmap_rows(signs.minus)
    one_scale = len(scales) == 1  # then whole numbers are added, in any order
    for first, count, start, size in alike(signs.sizes if one_scale else np.diff(pieces.starts).tolist(), _WORDS):
        weights = scales[[0] if one_scale else pieces.blocks[first : first + count]].T  # (m, count)
        some = words_of(rows, start, size, count)  # (m, count, words)
        if below is not None:
            negative = words_of(below, start, size, count)
            some |= negative
        for i in range(wanted):
            if below is None:
                agree = size - 2.0 * _counts(some[i:] ^ some[i])
            else:
                both = some[i:] & some[i]
                agree = _counts(both) - 2.0 * _counts(both & (negative[i:] ^ negative[i]))
            for term in (agree * weights[i] * weights[i:]).T:
                products[i, i:] += term


def _counts(words: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
    """Count the set bits along the last axis of a uint64 array, (k, count, n) -> (k, count), for n <= `_WORDS`."""
    k, count, n = words.shape
    counts = np.bitwise_count(words)
    sums = counts.reshape(k, n).sum(axis=1, dtype=np.uint16)[:, None] if count == 1 else counts.sum(axis=2, dtype=np.uint16)
    return np.asarray(sums)

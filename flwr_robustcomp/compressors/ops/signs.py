"""Counts, weighted sums and inner products of packed signs, bit-identical on every processor.

Of two vectors over {-1, 1}, the product over B coordinates is B less twice the number of bits that differ. Of two over
{-1, 0, 1}, it is the number of places where neither is zero, less twice the number of those where the signs differ. These are
whole numbers.

*The order.* Coordinates are cut into `Pieces`. The number of a piece is multiplied by the scale of the one vector, then by that
of the other, and pieces are added one after the other. Where a vector has one scale, whole numbers are added, and the scales
come last.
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
from flwr_robustcomp.compressors.ops.columns import Signs
from flwr_robustcomp.compressors.ops.norms import total
from flwr_robustcomp.compressors.ops.products import RUN, scale_of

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
"""Coordinates at most. It decides the order of some sums, so it depends on nothing."""

Integers = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]
Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True)
class Pieces:
    """Pieces of blocks that lie end to end.

    Attributes
    ----------
    starts : numpy.ndarray, shape (p + 1,), int64
        Their first coordinates, and the end of the last.
    blocks : numpy.ndarray, shape (p,), int64
        The number of the block that each is a part of.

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
        """Cut blocks of these sizes, each above zero."""
        lengths = np.asarray(sizes, np.int64)
        counts = -(-lengths // PIECE)
        blocks = np.repeat(np.arange(lengths.size, dtype=np.int64), counts)
        within = np.arange(blocks.size) - np.repeat(np.cumsum(counts) - counts, counts)  # the number of a piece in its block
        starts = np.repeat(np.cumsum(lengths) - lengths, counts) + within * PIECE
        return cls(np.append(starts, lengths.sum()), blocks)

    def __len__(self) -> int:
        return self.blocks.size

    def by_block(self, counts: npt.NDArray[np.integer]) -> Integers:
        """Return the sums of each block's counts, shape (n, ...), given one for each piece, shape (p, ...)."""
        first = np.flatnonzero(np.diff(self.blocks, prepend=-1))
        return np.asarray(np.add.reduceat(counts, first, axis=0, dtype=np.int64))


def alike(sizes: Sequence[int], most: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield the number of a block, how many of its size to take with it, their first coordinate, and their size.

    Together they have at most ``most`` words; of a larger block the size is that of a part.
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
    """Return blocks of bitmaps as words, shape (k, count, words), given as rows of bytes; what is beyond a block is zero."""
    rows = bitmaps[:, start // 8 : packed_size(start + size * count)]
    if start % 8:  # only after a block of fewer than eight coordinates
        bits = np.unpackbits(rows, axis=1, bitorder="little")[:, start % 8 :][:, : size * count]
        rows = np.packbits(bits, axis=1, bitorder="little")
    blocks = rows.reshape(len(rows), count, -1)
    return clear_beyond(np.pad(blocks, ((0, 0), (0, 0), (0, -blocks.shape[2] % 8))).view(np.uint64), size)


def clear_beyond(words: Words, size: int) -> Words:
    """Clear the bits beyond the last coordinate of a block."""
    if size % 64:
        words[..., -1] &= np.uint64((1 << size % 64) - 1)
    return words


SignCounts = tuple[int, int, int]
"""Of negative entries, of zeros of either sign, and of positive ones."""


def dense_counts(values: Tensor) -> SignCounts:
    """Return the counts of a vector, shape (d,), of finite numbers."""
    positive, some = int((values > 0).sum()), int(torch.count_nonzero(values))
    return some - positive, values.numel() - some, positive


def bitmap_counts(bitmap: bytes, d: int) -> SignCounts:
    """Return the counts of d packed signs, bit 1 for +1 and 0 for -1, with zero padding."""
    positive = count_bits(bitmap)
    return d - positive, 0, positive


def among_zeros(counts: SignCounts, d: int) -> SignCounts:
    """Return the counts of d entries of which these are some and the others are zero."""
    negative, _, positive = counts
    return negative, d - negative - positive, positive


# Weighted sums of packed signs, without unpacking a vector: the same bits on every processor.
#
# *The order.* Vectors are taken in groups of eight. At a coordinate the signs of a group make one byte, and only 256 sums of
# eight weights with signs exist: ((+-w_1 +- w_2 +- w_3) + (+-w_4 +- w_5 +- w_6)) + (+-w_7 +- w_8). Each coordinate looks its
# own up. The sums of the groups are added to the accumulator one after the other. So one addition serves eight vectors, and the
# order of the additions depends on the order of the vectors alone.
#
# Three signs have only eight sums, and a wide register holds them all. So a processor that has such registers looks up eight
# coordinates at once.

GROUP = 8
"""Vectors whose bits at a coordinate make one byte."""

_THIRD = 3
"""Weights that are added one after the other."""

_COORDINATES = 1 << 17
"""Looked up at a time where numpy does it: fewer cost calls, and more leave the cache."""

_STEPS = ((7, 0x00AA00AA00AA00AA), (14, 0x0000CCCC0000CCCC), (28, 0x00000000F0F0F0F0))
"""Shifts and masks that transpose 8 x 8 bits in a word (Warren, Hacker's Delight, section 7-3)."""

Floats = npt.NDArray[np.floating]


def accumulate_signs(out: Floats, bitmaps: Sequence[bytes], weights: Floats) -> None:
    """Add the weighted sum of packed sign vectors to ``out`` in place.

    Parameters
    ----------
    out : numpy.ndarray, shape (d,), float32 or float64
        The accumulator.
    bitmaps : sequence of bytes, m of them
        Each ceil(d / 8) bytes; bit 1 stands for +1, bit 0 for -1.
    weights : numpy.ndarray, shape (m,)
        One weight for each bitmap.

    Notes
    -----
    Off by at most (m / 8 + 8) eps sum_i |w_i|, eps that of ``out``.
    """
    accumulate_block_signs(out, bitmaps, weights[:, None], [out.size])


def accumulate_block_signs(out: Floats, bitmaps: Sequence[bytes], weights: Floats, sizes: Sequence[int]) -> None:
    """Add sums of packed sign vectors to ``out`` in place, with a weight for each vector and block of coordinates.

    Parameters
    ----------
    out : numpy.ndarray, shape (d,), float32 or float64
        The accumulator.
    bitmaps : sequence of bytes, m of them
        As in `accumulate_signs`.
    weights : numpy.ndarray, shape (m, n)
        One weight for each bitmap and block.
    sizes : sequence of int, n of them
        The blocks' sizes, which add up to d.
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
    """Do the same with numpy."""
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
    """Return the sums of k <= 8 weights for all signs, shape (n, 2**k); bit i of a place is the sign of weight i."""
    return _sums(weights, -weights)


def subset_sums(weights: Floats) -> Floats:
    """Return the sums of some of k <= 8 weights, shape (n, 2**k), given (n, k); bit i of a place is for weight i."""
    return _sums(weights, np.zeros_like(weights))


def _sums(if_set: Floats, if_clear: Floats) -> Floats:
    """Return the sums for all bytes of k bits, each of which chooses between two terms, shapes (n, k)."""
    partial_sums, *others = [
        _in_order(if_set[:, k : k + _THIRD], if_clear[:, k : k + _THIRD]) for k in range(0, if_set.shape[1], _THIRD)
    ]
    for third in others:
        partial_sums = (partial_sums[:, None, :] + third[:, :, None]).reshape(len(if_set), -1)
    return partial_sums


def _in_order(if_set: Floats, if_clear: Floats) -> Floats:
    """Return the same, added one after the other."""
    sums = np.stack([if_clear[:, 0], if_set[:, 0]], axis=1)
    for with_bit, without in zip(if_set.T[1:], if_clear.T[1:], strict=True):
        sums = np.concatenate([sums + without[:, None], sums + with_bit[:, None]], axis=1)
    return sums


def codes_of(group: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
    """Return for each coordinate the byte whose bit i is that of bitmap i, given k <= 8 bitmaps, shape (k, ...) of bytes."""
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
# *The order.* Only 16 sums of four coordinates with signs exist: ((+-x_1 +- x_2) +- x_3) +- x_4. Each is computed once, and
# every vector looks its own up. The 16 sums of a word of 64 coordinates are added in halves, the upper to the lower. Words are
# added one after the other within a piece of coordinates, and pieces as `sums.total` does.

_QUARTETS = 16
"""Groups of four coordinates in a word."""

_SHIFTS = np.arange(0, 64, 4, dtype=np.uint64)

Doubles = npt.NDArray[np.float64]


def sign_dots(bitmaps: Sequence[bytes], x: Doubles, sizes: Sequence[int]) -> Doubles:
    """Return the inner products of m packed sign vectors with x, block by block of coordinates.

    Parameters
    ----------
    bitmaps : sequence of bytes, m of them
        Each ceil(d / 8) bytes; bit 1 stands for +1, bit 0 for -1.
    x : numpy.ndarray, shape (d,), float64
        The dense vector.
    sizes : sequence of int, n of them
        The blocks' sizes, which add up to d; as for `sign_sums.accumulate_block_signs`.

    Returns
    -------
    numpy.ndarray, shape (m, n), float64
        One number for each vector and block, off by at most (70 + log2 d) 2^-53 sum_j |x_j|.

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
    """Do the same with numpy, a piece at a time."""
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
"""Vectors that the kernel compares with as many others at a time."""

_ROOM = 4 * PIECE // 64
"""Words of each vector that the kernel lays side by side."""

_WORDS = 512
"""Words of each vector that numpy compares at a time: 0.8 MB for 200 vectors."""


def sign_products(signs: Signs, chosen: npt.NDArray[np.intp] | None = None, *, rows: int | None = None) -> Doubles:
    """Return the inner products of m vectors, shape (m, m), float64, symmetric.

    Parameters
    ----------
    signs : Signs
        The vectors.
    chosen : numpy.ndarray of int, optional
        Estimate them from these runs of `products.RUN` coordinates.
    rows : int, optional
        Compute only the products with the first so many vectors; the rest of the matrix is not to be used.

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
    """Return signs at some coordinates only: the chosen runs of `RUN`, end to end, in ascending order."""
    d, begins, runs = sum(signs.sizes), np.cumsum([0, *signs.sizes[:-1]]), np.sort(chosen)
    edges = np.union1d(runs * RUN, begins[np.isin(begins // RUN, runs)])  # where parts of blocks begin that are seen
    stops = np.minimum(np.append(edges[1:], d), (edges // RUN + 1) * RUN)
    blocks = np.searchsorted(begins, edges, side="right") - 1
    first = np.flatnonzero(np.diff(blocks, prepend=-1))
    plus, minus = (None if side is None else [words_at(body, runs) for body in side] for side in (signs.plus, signs.minus))
    return Signs(signs.scales[:, blocks[first]], np.add.reduceat(stops - edges, first).tolist(), plus or [], minus)


def _add_pairs(products: Doubles, signs: Signs, scales: Doubles, pieces: Pieces, wanted: int) -> None:
    """Add the first rows of the products over all pieces, on the diagonal and above it; what is below is not to be used."""
    add = kernels.kernel("multiply_signs")
    if add is None:
        _add_with_numpy(products, signs, scales, pieces, wanted)
        return
    m, place = len(products), kernels.address
    bodies = kernels.addresses(signs.plus), None if signs.minus is None else kernels.addresses(signs.minus)
    tables = [place(array) for array in (scales, pieces.starts, pieces.blocks)]
    rows = -(-m // _TILE)

    def work(first: int, last: int) -> None:
        room = torch.empty(rows * _TILE * _ROOM, dtype=torch.int64).numpy()  # torch aligns it to a cache line
        add(place(products), first, last, *bodies, m, *tables, len(pieces), place(room), _ROOM)

    tiles = sum(rows - row for row in range(-(-wanted // _TILE)))
    kernels.in_parts(work, tiles, steps=m * m // 2 * (sum(signs.sizes) // 64), unit=1)


def _add_with_numpy(products: Doubles, signs: Signs, scales: Doubles, pieces: Pieces, wanted: int) -> None:
    """Do the same with numpy."""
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
    """Return how many bits are set in blocks of at most `_WORDS` words, shape (k, count)."""
    k, count, n = words.shape
    counts = np.bitwise_count(words)
    sums = counts.reshape(k, n).sum(axis=1, dtype=np.uint16)[:, None] if count == 1 else counts.sum(axis=2, dtype=np.uint16)
    return np.asarray(sums)

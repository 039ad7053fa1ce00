"""The randomised Hadamard rotation of R^d: orthogonal for every d, a function of (seed, round) alone.

The vector is cut into blocks whose sizes are powers of two, the largest first and none above `MAX_BLOCK`; the rotation of a
block x of B coordinates is R x = H (s * x) / sqrt(B), with s random signs (`randomness.random_signs`) and H the Sylvester-
Hadamard matrix H_ij = (-1)^popcount(i & j). No block is padded, so no bit is sent for coordinates that are not there.

*The order of the additions* is ours, and so are the last bits, on every processor: x is multiplied by a power of two,
then neighbours x_i and x_(i+1) become their sum and difference, then coordinates at distance 2, then 4, up to B / 2, and a root
of two that is left comes last. Kernels and numpy both do that, in blocks that stay in a core's cache.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.bits import packed_size
from flwr_robustcomp.compressors.ops.norms import magnitudes
from flwr_robustcomp.randomness import random_signs, signs_seed

__all__ = [
    "MAX_BLOCK",
    "block_sizes",
    "block_sums",
    "call_by_blocks",
    "hadamard",
    "largest_block",
    "pack_blocks",
    "pack_rotated",
    "rotate",
    "runs_of_blocks",
    "set_codes",
    "unpack_rotated",
    "unrotate",
]

MAX_BLOCK = 4096
"""The largest block: its coordinates stay in the first-level cache, and twelve additions are made of each."""

TOGETHER = 8
"""Full blocks that numpy works on at a time; more would leave the second-level cache."""

Floats = npt.NDArray[np.floating]


def largest_block(d: int) -> int:
    """Return the size of the first block of d coordinates."""
    return min(MAX_BLOCK, 1 << (d.bit_length() - 1))


@functools.lru_cache(maxsize=256)
def block_sizes(d: int) -> tuple[int, ...]:
    """Return the sizes of the blocks of d coordinates: `MAX_BLOCK` as often as it fits, then the binary digits of the rest."""
    full, rest = divmod(d, MAX_BLOCK)
    return (MAX_BLOCK,) * full + tuple(1 << k for k in range(rest.bit_length() - 1, -1, -1) if rest >> k & 1)


def runs_of_blocks(sizes: Sequence[int], most: int = TOGETHER) -> Iterator[tuple[int, slice, int]]:
    """Yield runs of neighbouring blocks of one size: the number of the first, the coordinates, and how many blocks.

    Examples
    --------
    >>> from flwr_robustcomp.compressors.ops.hadamard import runs_of_blocks
    >>> list(runs_of_blocks((8, 8, 8, 2), most=2))
    [(0, slice(0, 16, None), 2), (2, slice(16, 24, None), 1), (3, slice(24, 26, None), 1)]
    """
    first = start = 0
    for size, same in groupby(sizes):
        left = len(list(same))
        while left:
            count = min(left, most)
            yield first, slice(start, start + count * size), count
            first, start, left = first + count, start + count * size, left - count


def rotate(x: Floats, seed: int, round_: int, *, first: int = 0) -> Floats:
    """Return R x, shape (d,), in the dtype of x.

    Parameters
    ----------
    x : numpy.ndarray, shape (d,), float32 or float64
        A vector, or a part of one that ends with a block.
    seed, round_ : int
        As for `random_signs`.
    first : int
        The coordinate at which the part begins, a multiple of `MAX_BLOCK`.
    """
    x, y = np.ascontiguousarray(x), np.empty(x.size, x.dtype)
    if (kernel := kernels.kernel(f"rotate_f{8 * x.itemsize}")) is not None:
        call_by_blocks(kernel, x.size, signs_seed(seed, round_), first, (y, MAX_BLOCK), (x, MAX_BLOCK))
        return y
    for part in _parts(x.size):
        y[part] = _each_block(x[part] * _signs(seed, round_, part, first))
    return y


def unrotate(
    y: Floats,
    seed: int,
    round_: int,
    *,
    first: int = 0,
    factors: Floats | None = None,
    out: Floats | None = None,
) -> Floats:
    """Return R^T y, the inverse of `rotate`, shape (d,), in the dtype of y; H is symmetric, so only the signs change place.

    Parameters
    ----------
    y : numpy.ndarray, shape (d,), float32 or float64
        As for `rotate`.
    seed, round_, first : int
        As for `rotate`.
    factors : numpy.ndarray, shape (blocks,), optional
        What each block is multiplied by in the end, in the dtype of y.
    out : numpy.ndarray, shape (d,), optional
        Where the result goes, in the dtype of y; it may be y itself.
    """
    y = np.ascontiguousarray(y)
    x = np.empty_like(y) if out is None else out
    if (kernel := kernels.kernel(f"unrotate_f{8 * y.itemsize}")) is not None:
        call_by_blocks(kernel, y.size, signs_seed(seed, round_), first, (x, MAX_BLOCK), (y, MAX_BLOCK), (factors, 1))
        return x
    for part in _parts(y.size):
        x[part] = _each_block(y[part]) * _signs(seed, round_, part, first)
        if factors is not None:
            sizes = block_sizes(part.stop - part.start)
            x[part] *= np.repeat(factors[part.start // MAX_BLOCK :][: len(sizes)], sizes)
    return x


def hadamard(rows: Floats) -> Floats:
    """Return H x / sqrt(B) for each row x, shape (n, B), B a power of two, by elementwise additions alone.

    Notes
    -----
    Split the index j = h b + l with b = 2^floor(log2(B) / 2). The levels of the butterfly that mix the low parts l come first,
    with l as the slowest axis, and then those that mix h: so every addition of numpy runs over long rows, whatever the level.
    """
    n, size = rows.shape
    low = 1 << (size.bit_length() - 1) // 2
    high = size // low
    y: Floats = rows.reshape(n, high, low).transpose(2, 0, 1).copy()  # (low, n, high)
    y *= rows.dtype.type(1.0 / high)  # first: no intermediate sum is then larger than ||x||
    y = np.ascontiguousarray(_levels(y).transpose(2, 1, 0))  # (high, n, low)
    x = _levels(y).transpose(1, 0, 2).reshape(n, size)
    if high > low:
        x *= rows.dtype.type(math.sqrt(2.0))
    return x


def call_by_blocks(kernel: kernels.Kernel, d: int, own: int, first: int, *arrays: tuple[npt.NDArray[Any] | None, int]) -> None:
    """Call a kernel of `rotation.c` on d coordinates, in several threads where that pays.

    Parameters
    ----------
    kernel : callable
        Takes pointers, the number of coordinates, the first of them, and the seed of the signs.
    d : int
        Number of coordinates.
    own, first : int
        What `signs_seed` returns; as for `rotate`.
    *arrays : tuple of numpy.ndarray and int
        Contiguous, with the number of entries that belong to a full block; None for no array.
    """
    places = [(0, 0) if array is None else (kernels.address(array), n * array.itemsize) for array, n in arrays]

    def work(start: int, stop: int) -> None:
        block = start // MAX_BLOCK
        kernel(*(address + block * step for address, step in places), stop - start, first + start, own)

    kernels.in_parts(work, d, steps=4 * d, unit=MAX_BLOCK)


def _parts(d: int) -> Iterator[slice]:
    """Yield the coordinates that numpy works on at a time."""
    step = TOGETHER * MAX_BLOCK
    return (slice(start, min(start + step, d)) for start in range(0, d, step))


def _signs(seed: int, round_: int, part: slice, first: int) -> npt.NDArray[np.int8]:
    return random_signs(seed, round_, part.stop - part.start, first=first + part.start)


def _each_block(x: Floats) -> Floats:
    """Return every block multiplied by its H / sqrt(B)."""
    out = np.empty_like(x)
    for _, part, count in runs_of_blocks(block_sizes(x.size)):
        out[part] = hadamard(x[part].reshape(count, -1)).reshape(-1)
    return out


def _levels(x: Floats) -> Floats:
    """Return H x over the first axis of an array, shape (B, ...), which is written over."""
    size, spare, distance = len(x), np.empty_like(x), 1
    while distance < size:
        old, new = (array.reshape(size // (2 * distance), 2, -1) for array in (x, spare))
        np.add(old[:, 0], old[:, 1], out=new[:, 0])
        np.subtract(old[:, 0], old[:, 1], out=new[:, 1])
        x, spare, distance = spare, x, 2 * distance
    return x


Bytes = npt.NDArray[np.uint8]
Sums = npt.NDArray[np.float64]


def pack_rotated(x: Floats, seed: int, round_: int, *, first: int = 0) -> tuple[Bytes, Sums]:
    """Return what a sign and a scale for each block are made from.

    Parameters
    ----------
    x : numpy.ndarray, shape (d,), float32 or float64
        As for `rotate`.
    seed, round_, first : int
        As for `rotate`.

    Returns
    -------
    tuple of numpy.ndarray
        The signs of R x as ceil(d / 8) bytes, 1 where an entry is not negative; and sum_j |(R x)_j| of each block, shape
        (blocks,), as `magnitudes` adds it up.
    """
    x = np.ascontiguousarray(x)
    if (kernel := kernels.kernel(f"pack_rotated_f{8 * x.itemsize}")) is None:
        y = rotate(x, seed, round_, first=first)
        return np.packbits(y >= 0, bitorder="little"), block_sums(magnitudes, y, block_sizes(y.size))
    bitmap, sums = np.zeros(packed_size(x.size), np.uint8), np.empty(len(block_sizes(x.size)))
    call_by_blocks(kernel, x.size, signs_seed(seed, round_), first, (bitmap, MAX_BLOCK // 8), (sums, 1), (x, MAX_BLOCK))
    return bitmap, sums


def unpack_rotated(out: Floats, bitmap: Bytes, factors: Floats, seed: int, round_: int, *, first: int = 0) -> None:
    """Write R^T (c s) to ``out``, with s packed signs and c a factor for each block.

    Parameters
    ----------
    out : numpy.ndarray, shape (d,), float32 or float64
        Contiguous.
    bitmap : numpy.ndarray, shape (ceil(d / 8),), uint8
        As `pack_rotated` returns it.
    factors : numpy.ndarray, shape (blocks,)
        In the dtype of ``out``.
    seed, round_, first : int
        As for `rotate`.

    Notes
    -----
    R^T s has no rounding, whatever the order of its additions, but for a root of two in every second size of blocks.
    """
    if (kernel := kernels.kernel(f"unpack_rotated_f{8 * out.itemsize}")) is None:
        signs = np.unpackbits(bitmap, count=out.size, bitorder="little").view(np.int8) * np.int8(2) - np.int8(1)
        unrotate(signs.astype(out.dtype), seed, round_, first=first, factors=factors, out=out)
        return
    round_seed, (full, single_block) = signs_seed(seed, round_), (MAX_BLOCK, 1)
    call_by_blocks(kernel, out.size, round_seed, first, (out, full), (bitmap, full // 8), (factors, single_block))


def pack_blocks(rows: Floats, blocks: npt.NDArray[np.int64], seed: int, round_: int) -> tuple[Bytes, Sums]:
    """Return `pack_rotated` of k full blocks, shape (k, MAX_BLOCK), given their numbers; the signs have a row for each."""
    bitmaps, sums = np.zeros((blocks.size, MAX_BLOCK // 8), np.uint8), np.empty(blocks.size)
    if (kernel := kernels.kernel(f"pack_blocks_f{8 * rows.itemsize}")) is None:
        for i, block in enumerate(blocks.tolist()):
            bitmaps[i], (sums[i],) = pack_rotated(rows[i], seed, round_, first=block * MAX_BLOCK)
    else:
        place = kernels.address
        kernel(place(bitmaps), place(sums), place(rows), place(blocks), blocks.size, signs_seed(seed, round_))
    return bitmaps, sums


def block_sums(of: Callable[[Floats], Sums], y: Floats, sizes: Sequence[int]) -> Sums:
    """Return `magnitudes` or `squares` of each block of a vector, shape (blocks,)."""
    return np.concatenate([of(y[part].reshape(count, -1)) for _, part, count in runs_of_blocks(sizes, most=len(sizes))])


def set_codes(packed: Bytes, start: int, stop: int, code: int = 1, width: int = 1) -> None:
    """Set the packed integers of some coordinates, of ``width`` bits each, to one number in place."""
    touched = packed[start * width // 8 : packed_size(stop, width)]
    bits, skipped = np.unpackbits(touched, bitorder="little"), start * width % 8
    bits[skipped : skipped + (stop - start) * width] = np.tile(code >> np.arange(width) & 1, stop - start)
    touched[:] = np.packbits(bits, bitorder="little")

"""The randomised Hadamard rotation of R^d, which is orthogonal for every d and depends only on (seed, round).

The vector is split into power-of-two blocks, largest first and at most `MAX_BLOCK`. A block x of B coordinates is rotated to
R x = H (s * x) / sqrt(B), with random signs s (`randomness.random_signs`) and the Sylvester-Hadamard matrix
H_ij = (-1)^popcount(i & j). Blocks are never padded, so no bits are wasted.

The order of operations is fixed, so the C kernels and NumPy give the same bits on every processor: scale x by a power of two,
apply butterflies at distances 1, 2, 4, ..., B / 2, then multiply by any remaining sqrt(2). Work is done in cache-sized parts.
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
    "pack_rotated",
    "rotate",
    "runs_of_blocks",
    "set_codes",
    "unpack_rotated",
    "unrotate",
]

MAX_BLOCK = 4096
"""The maximum size of a Hadamard block. It fits in the L1 cache and costs twelve additions per coordinate."""

TOGETHER = 8
"""How many Hadamard blocks of `MAX_BLOCK` coordinates NumPy rotates at once; more would not fit in the L2 cache."""

Floats = npt.NDArray[np.floating]


def largest_block(d: int) -> int:
    """Return the size of the first and largest Hadamard block of a vector with d coordinates."""
    return min(MAX_BLOCK, 1 << (d.bit_length() - 1))


@functools.lru_cache(maxsize=256)
def block_sizes(d: int) -> tuple[int, ...]:
    """Split d coordinates into Hadamard block sizes: `MAX_BLOCK` as often as it fits, then descending powers of two."""
    full, rest = divmod(d, MAX_BLOCK)
    return (MAX_BLOCK,) * full + tuple(1 << k for k in range(rest.bit_length() - 1, -1, -1) if rest >> k & 1)


def runs_of_blocks(sizes: Sequence[int], most: int = TOGETHER) -> Iterator[tuple[int, slice, int]]:
    """Batch up to ``most`` consecutive blocks of equal size; yield (first block's index, coordinate slice, block count).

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
    """Apply the randomised Hadamard rotation R of (seed, round) to x, shape (d,), float32 or float64, keeping its dtype.

    x may be whole Hadamard blocks cut from a longer vector. ``first`` is then its offset there, a multiple of `MAX_BLOCK`.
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
    """Apply the inverse Hadamard rotation R^T to y, keeping its dtype; the shared arguments are as for `rotate`.

    H is symmetric, so the inverse just applies the random signs last.

    Parameters
    ----------
    factors : numpy.ndarray, shape (blocks,), optional
        A scale for each block of the result, in the dtype of y.
    out : numpy.ndarray, shape (d,), optional
        The output array, in the dtype of y; it may be y itself.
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


@np.errstate(over="ignore", invalid="ignore")  # as silent as the kernels; callers refuse what is not finite
def hadamard(rows: Floats) -> Floats:
    """Return the normalised Walsh-Hadamard transform H x / sqrt(B) of each row, shape (n, B), B a power of two.

    Only elementwise operations are used. Each row is viewed as a nearly square matrix, and transformed along one axis, then the
    other. That axis is first transposed to the front, so that every NumPy addition runs over long contiguous arrays.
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
    """Call a kernel of `rotation.c` on d coordinates, splitting the blocks across threads if there is enough work.

    Parameters
    ----------
    kernel : callable
        Takes the array pointers, the number of coordinates, their offset, and the seed of the random signs.
    own, first : int
        ``own`` is the random signs' seed (`signs_seed`); ``first`` is the offset of the d coordinates in the whole vector.
    *arrays : tuple of numpy.ndarray and int
        Each contiguous array (or None for a null pointer), with its number of entries per full block.
    """
    places = [(0, 0) if array is None else (kernels.address(array), n * array.itemsize) for array, n in arrays]

    def work(start: int, stop: int) -> None:
        block = start // MAX_BLOCK
        kernel(*(address + block * step for address, step in places), stop - start, first + start, own)

    kernels.in_parts(work, d, steps=4 * d, unit=MAX_BLOCK)


def _parts(d: int) -> Iterator[slice]:
    """Yield the cache-sized slices of d coordinates that the NumPy fallback processes at once."""
    step = TOGETHER * MAX_BLOCK
    return (slice(start, min(start + step, d)) for start in range(0, d, step))


def _signs(seed: int, round_: int, part: slice, first: int) -> npt.NDArray[np.int8]:
    return random_signs(seed, round_, part.stop - part.start, first=first + part.start)


def _each_block(x: Floats) -> Floats:
    """Apply the normalised Hadamard transform to each block of x."""
    out = np.empty_like(x)
    for _, part, count in runs_of_blocks(block_sizes(x.size)):
        out[part] = hadamard(x[part].reshape(count, -1)).reshape(-1)
    return out


def _levels(x: Floats) -> Floats:
    """Return the unnormalised Hadamard transform of x, shape (B, ...), along its first axis; overwrites x."""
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
    """Apply the randomised Hadamard rotation to x; return a bitmap of the result's signs, and each Hadamard block's l1 norm.

    The signs take ceil(d / 8) bytes, with bit 1 for a non-negative entry. The norms, shape (blocks,), come from `magnitudes`.
    """
    x = np.ascontiguousarray(x)
    if (kernel := kernels.kernel(f"pack_rotated_f{8 * x.itemsize}")) is None:
        y = rotate(x, seed, round_, first=first)
        return np.packbits(y >= 0, bitorder="little"), block_sums(magnitudes, y, block_sizes(y.size))
    bitmap, sums = np.zeros(packed_size(x.size), np.uint8), np.empty(len(block_sizes(x.size)))
    call_by_blocks(kernel, x.size, signs_seed(seed, round_), first, (bitmap, MAX_BLOCK // 8), (sums, 1), (x, MAX_BLOCK))
    return bitmap, sums


def unpack_rotated(out: Floats, bitmap: Bytes, factors: Floats, seed: int, round_: int, *, first: int = 0) -> None:
    """Decode scaled signs and undo their Hadamard rotation R, writing R^T (c s) to contiguous float32/64 ``out`` (d,).

    s is the sign ``bitmap`` from `pack_rotated`, and c is ``factors``, one per block in the dtype of ``out``. The other
    arguments are as for `rotate`. R^T s is exact in any order of addition, except for a factor sqrt(2) if log2 of the block
    size is odd.
    """
    if (kernel := kernels.kernel(f"unpack_rotated_f{8 * out.itemsize}")) is None:
        signs = np.unpackbits(bitmap, count=out.size, bitorder="little").view(np.int8) * np.int8(2) - np.int8(1)
        unrotate(signs.astype(out.dtype), seed, round_, first=first, factors=factors, out=out)
        return
    round_seed, (full, single_block) = signs_seed(seed, round_), (MAX_BLOCK, 1)
    call_by_blocks(kernel, out.size, round_seed, first, (out, full), (bitmap, full // 8), (factors, single_block))


def block_sums(of: Callable[[Floats], Sums], y: Floats, sizes: Sequence[int]) -> Sums:
    """Split y into consecutive blocks of these ``sizes``, and reduce each with ``of``, a row-wise l1 or squared l2 norm."""
    return np.concatenate([of(y[part].reshape(count, -1)) for _, part, count in runs_of_blocks(sizes, most=len(sizes))])


def set_codes(packed: Bytes, start: int, stop: int, code: int = 1, width: int = 1) -> None:
    """In the bit-packed array of ``width``-bit integers ``packed``, set entries [start, stop) to ``code``, in place."""
    touched = packed[start * width // 8 : packed_size(stop, width)]
    bits, skipped = np.unpackbits(touched, bitorder="little"), start * width % 8
    bits[skipped : skipped + (stop - start) * width] = np.tile(code >> np.arange(width) & 1, stop - start)
    touched[:] = np.packbits(bits, bitorder="little")

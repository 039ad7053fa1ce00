"""The randomised Hadamard rotation of R^d, which is orthogonal for every d and depends only on (seed, round).

The vector is split into power-of-two blocks, largest first and at most `MAX_BLOCK`. A block x of B coordinates is rotated to
R x = H (s * x) / sqrt(B), with random signs s (`randomness.random_signs`) and the Sylvester-Hadamard matrix
H_ij = (-1)^popcount(i & j). Blocks are never padded, so no bits are wasted.

The order of operations is fixed, so the C kernels, NumPy and torch give the same bits everywhere: scale x by a power of two,
apply butterflies at distances 1, 2, 4, ..., B / 2, then multiply by any remaining sqrt(2). Work is done in cache-sized parts.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from itertools import groupby

import numpy as np

from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.namespace import (
    Array,
    Floats,
    SameArray,
    contiguous,
    namespace,
    to_device,
)
from flwr_robustcomp.randomness import random_signs

MAX_BLOCK = 4096
"""The maximum size of a Hadamard block. It fits in the L1 cache and costs twelve additions per coordinate."""

TOGETHER = 8
"""How many Hadamard blocks of `MAX_BLOCK` coordinates are rotated at once; more would not fit in the L2 cache."""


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
    >>> from flwr_robustcomp.ops.hadamard import runs_of_blocks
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


def rotate(x: SameArray, seed: int, round_: int, *, first: int = 0) -> SameArray:
    """Apply the randomised Hadamard rotation R of (seed, round) to x, shape (..., d), float32 or float64, keeping its dtype.

    x may be whole Hadamard blocks cut from a longer vector. ``first`` is then its offset there, a multiple of `MAX_BLOCK`.
    """
    x = contiguous(x)
    y: SameArray = namespace(x).empty_like(x)
    _rotate(x, y, seed, round_, first)
    return y


@accelerator.rotate
def _rotate(x: Array, out: Array, seed: int, round_: int, first: int) -> None:
    for part in _parts(x.shape[-1]):
        signs = to_device(random_signs(seed, round_, part.stop - part.start, first=first + part.start), x)
        out[..., part] = _each_block(x[..., part] * signs, None)


def unrotate(
    y: SameArray, seed: int, round_: int, *, first: int = 0, factors: Floats | None = None, out: SameArray | None = None
) -> SameArray:
    """Apply the inverse Hadamard rotation R^T to y, keeping its dtype; the shared arguments are as for `rotate`.

    H is symmetric, so the inverse just applies the random signs last.

    Parameters
    ----------
    factors : numpy.ndarray, shape (..., blocks), optional
        A scale for each block of the result, in the dtype of y.
    out : array, shape (..., d), optional
        The contiguous output, in the dtype of y; it may be y itself.
    """
    y = contiguous(y)
    x: SameArray = namespace(y).empty_like(y) if out is None else out
    _unrotate(y, x, factors, seed, round_, first)
    return x


@accelerator.unrotate
def _unrotate(y: Array, out: Array, factors: Floats | None, seed: int, round_: int, first: int) -> None:
    for part in _parts(y.shape[-1]):
        signs = to_device(random_signs(seed, round_, part.stop - part.start, first=first + part.start), y)
        in_part = None if factors is None else factors[..., part.start // MAX_BLOCK :]
        out[..., part] = _each_block(y[..., part], in_part) * signs


@np.errstate(over="ignore", invalid="ignore")  # as silent as the kernels; callers refuse what is not finite
def hadamard(rows: Array) -> Array:
    """Return the normalised Walsh-Hadamard transform H x / sqrt(B) of each row, shape (n, B), B a power of two.

    Only elementwise operations are used. Each row is viewed as a nearly square matrix, and transformed along one axis, then the
    other. That axis is first transposed to the front, so that every addition runs over long contiguous arrays.
    """
    xp = namespace(rows)
    n, size = rows.shape
    low = 1 << (size.bit_length() - 1) // 2
    high = size // low
    y = xp.empty((low, n, high), dtype=rows.dtype, device=rows.device)
    y[...] = xp.moveaxis(rows.reshape(n, high, low), 2, 0)
    y *= 1.0 / high  # first: no intermediate sum is then larger than ||x||
    y = contiguous(_levels(y).swapaxes(0, 2))  # (high, n, low)
    x = _levels(y).swapaxes(0, 1).reshape(n, size)
    if high > low:
        x *= math.sqrt(2.0)
    return x


def _parts(d: int) -> Iterator[slice]:
    """Yield the cache-sized slices of d coordinates that are rotated at once."""
    step = TOGETHER * MAX_BLOCK
    return (slice(start, min(start + step, d)) for start in range(0, d, step))


def _each_block(x: Array, factors: Floats | None) -> Array:
    """Apply the normalised Hadamard transform to each block of x, shape (..., d), and then the block's factor."""
    nodes = x.shape[:-1]
    out = namespace(x).empty_like(x)
    for first, part, count in runs_of_blocks(block_sizes(x.shape[-1])):
        size = (part.stop - part.start) // count
        blocks = hadamard(x[..., part].reshape(-1, size)).reshape(*nodes, count, size)
        if factors is not None:
            blocks *= to_device(factors[..., first : first + count, None], x)
        out[..., part] = blocks.reshape(*nodes, -1)
    return out


def _levels(x: Array) -> Array:
    """Return the unnormalised Hadamard transform of x, shape (B, ...), along its first axis; overwrites x."""
    xp = namespace(x)
    size = len(x)
    spare = xp.empty_like(x)
    distance = 1
    while distance < size:
        old, new = (array.reshape(size // (2 * distance), 2, -1) for array in (x, spare))
        xp.add(old[:, 0], old[:, 1], out=new[:, 0])
        xp.subtract(old[:, 0], old[:, 1], out=new[:, 1])
        x, spare, distance = spare, x, 2 * distance
    return x

"""The signs of a rotated vector, packed to bits, and back: without the rotated vector in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.bits import packed_size
from flwr_robustcomp.compressors.rotation import MAX_BLOCK, block_sizes, call_by_blocks, rotate, runs_of_blocks, unrotate
from flwr_robustcomp.compressors.sums import magnitudes
from flwr_robustcomp.randomness import signs_seed

__all__ = ["block_sums", "pack_blocks", "pack_rotated", "set_codes", "unpack_rotated"]

Floats = npt.NDArray[np.floating]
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
    own, (full, one) = signs_seed(seed, round_), (MAX_BLOCK, 1)
    call_by_blocks(kernel, out.size, own, first, (out, full), (bitmap, full // 8), (factors, one))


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

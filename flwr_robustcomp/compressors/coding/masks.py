"""Masks that mark which rows of a model's arrays are non-zero in an update, and their encoding. Long rows are split up."""

from __future__ import annotations

import functools
import struct
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.coding.bits import pack_bits, packed_size, padding_is_zero, unpack_bits
from flwr_robustcomp.errors import WireError

__all__ = ["Doubles", "Floats", "Integers", "Mask", "Runs", "Segments", "read_mask", "write_mask"]

_COUNT = struct.Struct("<I")

Floats = npt.NDArray[np.floating]
Doubles = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True)
class Runs:
    """Disjoint index ranges of a contiguous vector, given by their start offsets and lengths."""

    starts: Integers
    lengths: Integers

    @functools.cached_property
    def size(self) -> int:
        """The total number of coordinates in the ranges."""
        return int(self.lengths.sum())

    def gather(self, x: Floats) -> Floats:
        """Return the entries of x in these ranges, concatenated."""
        entries = np.empty(self.size, x.dtype)
        self._copy(entries, self._offsets, x, self.starts)
        return entries

    def scatter(self, out: Floats, entries: Floats) -> None:
        """Write entries of the same dtype into these ranges; the inverse of `gather`."""
        self._copy(out, self.starts, entries, self._offsets)

    def clear(self, out: Floats | Mask) -> None:
        """Write zeros into these ranges."""
        self._copy(out, self.starts, None, self.starts)

    @functools.cached_property
    def _offsets(self) -> Integers:
        return np.cumsum(self.lengths) - self.lengths

    def _copy(self, target: Floats | Mask, to: Integers, source: Floats | None, from_: Integers) -> None:
        if (copy := kernels.kernel("copy_runs")) is None:
            for a, b, length in zip(to.tolist(), from_.tolist(), self.lengths.tolist(), strict=True):
                target[a : a + length] = 0 if source is None else source[b : b + length]
            return
        arrays = (target, to, source, from_, self.lengths)
        copy(*(None if array is None else kernels.address(array) for array in arrays), to.size, target.itemsize)


@dataclass(frozen=True)
class Segments:
    """A flat update, cut into n segments at the end of every array row and of every chunk of `MAX_BLOCK` coordinates.

    Attributes
    ----------
    edges : numpy.ndarray, shape (n + 1,), int64
        The start of each segment, followed by the vector's length d.
    lengths, chunks : numpy.ndarray, shape (n,), int64
        The length of each segment, and the index of the chunk that contains it.
    firsts : numpy.ndarray, shape (chunks,), int64
        The first segment of each chunk.
    """

    edges: Integers
    lengths: Integers
    chunks: Integers
    firsts: Integers

    def __len__(self) -> int:
        return self.lengths.size

    def touched(self, x: Floats) -> Mask:
        """Return one flag per segment (index range) of the contiguous vector x: True if it has a non-zero entry there."""
        if (scan := kernels.kernel(f"any_in_runs_f{8 * x.itemsize}")) is None:
            return np.asarray(np.logical_or.reduceat(x != 0, self.edges[:-1]))
        touched = np.empty(len(self), np.bool_)
        scan(*map(kernels.address, (touched, x, self.edges, self.lengths)), len(self))
        return touched


def write_mask(touched: Mask) -> bytes:
    """Serialise a boolean mask as a bitmap or, if it flips rarely (as with frozen layers), as the positions of the flips."""
    changes = np.flatnonzero(touched != np.concatenate(([True], touched[:-1])))
    if _is_bitmap(changes.size, touched.size):
        return pack_bits(touched)
    from flwr_robustcomp.compressors.coding.positions import write_positions  # noqa: PLC0415 - dense updates have no mask

    return _COUNT.pack(changes.size) + write_positions(changes, touched.size, "entropy")


def _is_bitmap(changes: int, n: int) -> bool:
    """Whether a mask of n booleans that flips ``changes`` times is sent as a bitmap, rather than as the flips' positions."""
    return _COUNT.size + 1 + packed_size(changes, n.bit_length()) >= packed_size(n)


def read_mask(data: bytes, n: int) -> Mask:
    """Decode the n flags that `write_mask` wrote; raises `WireError` if the encoding is not canonical or all are True."""
    if len(data) == packed_size(n):
        touched = unpack_bits(data, n).view(np.bool_)
        changes = int(np.count_nonzero(touched[1:] != touched[:-1])) + (not touched[0])
        if changes and _is_bitmap(changes, n) and padding_is_zero(data, n):
            return touched
    elif len(data) > _COUNT.size and (changes := _COUNT.unpack_from(data)[0]) and not _is_bitmap(changes, n):
        flips = np.zeros(n, np.bool_)
        from flwr_robustcomp.compressors.coding.positions import read_positions  # noqa: PLC0415 - dense updates have no mask

        flips[read_positions(data[_COUNT.size :], changes, n, "entropy")] = True
        return np.asarray(~np.logical_xor.accumulate(flips))
    raise WireError(f"the mask must leave out some of {n} segments, in its one form")

"""Coarse supports: which rows of a model's arrays an update touches.

A *chunk* is `MAX_BLOCK` neighbouring coordinates, or the fewer that end a vector. A *segment* is the part of a row that lies in
one chunk. Rows go along an array's first dimension, and an array of one dimension is one row. Both follow from the model's
shapes alone, so all nodes and the server agree on them.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.rotation import MAX_BLOCK

__all__ = ["Mask", "Runs", "Segments", "segments_of"]

Floats = npt.NDArray[np.floating]
Integers = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True)
class Runs:
    """Disjoint ranges of a contiguous vector, by their first coordinates and their lengths."""

    starts: Integers
    lengths: Integers

    @property
    def size(self) -> int:
        """Number of coordinates in all of them."""
        return int(self.lengths.sum())

    def gather(self, x: Floats) -> Floats:
        """Return the entries of x in these ranges, end to end."""
        entries = np.empty(self.size, x.dtype)
        self._copy(entries, self._offsets(), x, self.starts)
        return entries

    def scatter(self, out: Floats, entries: Floats) -> None:
        """Write entries of the same dtype into these ranges; the inverse of `gather`."""
        self._copy(out, self.starts, entries, self._offsets())

    def clear(self, out: Floats) -> None:
        """Write zeros into these ranges."""
        self._copy(out, self.starts, None, self.starts)

    def _offsets(self) -> Integers:
        return np.cumsum(self.lengths) - self.lengths

    def _copy(self, target: Floats, to: Integers, source: Floats | None, from_: Integers) -> None:
        if (copy := kernels.kernel("copy_runs")) is None:
            for a, b, length in zip(to.tolist(), from_.tolist(), self.lengths.tolist(), strict=True):
                target[a : a + length] = 0 if source is None else source[b : b + length]
            return
        arrays = (target, to, source, from_, self.lengths)
        copy(*(None if array is None else kernels.address(array) for array in arrays), to.size, target.itemsize)


@dataclass(frozen=True)
class Segments:
    """The n segments of a vector.

    Attributes
    ----------
    edges : numpy.ndarray, shape (n + 1,), int64
        Their first coordinates, then d.
    lengths, chunks : numpy.ndarray, shape (n,), int64
        The number of coordinates of each, and the chunk that it lies in.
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
        """Return which segments of a contiguous vector have an entry that is not zero."""
        if (scan := kernels.kernel(f"any_in_runs_f{8 * x.itemsize}")) is None:
            return np.asarray(np.logical_or.reduceat(x != 0, self.edges[:-1]))
        touched = np.empty(len(self), np.bool_)
        scan(*map(kernels.address, (touched, x, self.edges, self.lengths)), len(self))
        return touched

    def occupancy(self, mask: Mask) -> Integers:
        """Return how many coordinates of each chunk lie in the marked segments."""
        return np.asarray(np.add.reduceat(self.lengths * mask, self.firsts))

    def runs(self, mask: Mask, part: slice | None = None) -> Runs:
        """Return the marked segments, neighbours joined; of a part of whole chunks, counted from its start."""
        first, last = (0, len(self)) if part is None else np.searchsorted(self.edges, [part.start, part.stop])
        changes = np.flatnonzero(np.diff(mask[first:last], prepend=False, append=False))
        bounds = self.edges[first + changes]
        return Runs(bounds[::2] - self.edges[first], bounds[1::2] - bounds[::2])

    def runs_in(self, mask: Mask, chunks: Integers) -> Runs:
        """Return the marked segments of some ascending full chunks, counted as if these lay end to end."""
        firsts = self.firsts[chunks]
        counts = np.searchsorted(self.chunks, chunks, side="right") - firsts
        inside = np.repeat(firsts - np.cumsum(counts) + counts, counts) + np.arange(counts.sum())
        starts = self.edges[inside] % MAX_BLOCK + np.repeat(np.arange(chunks.size) * MAX_BLOCK, counts)
        return Runs(starts[mask[inside]], self.lengths[inside][mask[inside]])


@functools.lru_cache(maxsize=128)
def segments_of(shapes: tuple[tuple[int, ...], ...]) -> Segments:
    """Return the segments of arrays that lie end to end, none of them empty.

    Examples
    --------
    >>> from flwr_robustcomp.compressors.segments import segments_of
    >>> segments_of(((3, 2000), (10,))).edges.tolist()
    [0, 2000, 4000, 4096, 6000, 6010]
    """
    rows, d = [], 0
    for shape in shapes:
        size = math.prod(shape)
        rows.append(np.arange(d, d + size, size // shape[0] if len(shape) > 1 else size, dtype=np.int64))
        d += size
    chunks = np.arange(0, d, MAX_BLOCK, dtype=np.int64)
    edges = np.sort(np.concatenate([*rows, chunks, [d]]), kind="stable")
    edges = edges[np.diff(edges, prepend=-1) > 0]
    return Segments(edges, np.diff(edges), edges[:-1] // MAX_BLOCK, np.searchsorted(edges, chunks))

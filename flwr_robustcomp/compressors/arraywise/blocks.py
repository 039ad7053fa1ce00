"""Partition of a model's arrays into rotation blocks. It depends only on the shapes, so nodes and server agree on it."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, block_sizes
from flwr_robustcomp.ops.runs import Runs, any_in_runs

SMALL_ARRAY = 1024
"""Arrays of at most this many entries are sent exactly, without rotation or quantisation."""

WORD = 64
"""Size of the smallest rotation block. Entries past an array's last multiple of it would rotate badly, so are sent exactly."""

_PIECE = 64 * MAX_BLOCK
"""Number of coordinates processed at a time: 1 MiB in float32."""

_GROUP = 4 * _PIECE
"""The most coordinates of several arrays that are held densely at a time."""


@dataclass(frozen=True)
class Piece:
    """A run of consecutive rotation blocks of one array, which is processed as a unit to bound memory.

    ``number`` and ``array`` are the piece's index and the array's. ``coordinates`` slices the flat vector, and ``blocks``
    slices the list of all blocks.
    """

    number: int
    array: int
    coordinates: slice
    blocks: slice

    @functools.cached_property
    def size(self) -> int:
        """Number of coordinates."""
        return int(self.coordinates.stop - self.coordinates.start)

    @property
    def sizes(self) -> tuple[int, ...]:
        """The sizes of the rotation blocks in this part of the array."""
        return block_sizes(self.size)

    @property
    def first_sign(self) -> int:
        """Offset of this array slice in the sequence of random signs that the round's Hadamard rotation multiplies by."""
        return int(self.blocks.start) * MAX_BLOCK


@dataclass(frozen=True)
class Rows:
    """The n rows of concatenated arrays.

    Attributes
    ----------
    edges : numpy.ndarray, shape (n + 1,)
        The first coordinate of each row, then d.
    lengths : numpy.ndarray, shape (n,)
        The entries of each row.
    firsts : numpy.ndarray, shape (arrays,)
        The first row of each array.
    """

    edges: Integers
    lengths: Integers
    firsts: Integers

    def __len__(self) -> int:
        return self.lengths.size

    def touched(self, x: Floats) -> Mask:
        """Return the mask of the rows in which a contiguous vector has an entry that is not zero."""
        return any_in_runs(x, self.edges[:-1], self.lengths)


class Blocks:
    """Partition of concatenated, non-empty arrays into rotation blocks. No block spans two arrays.

    Attributes
    ----------
    edges : numpy.ndarray, shape (arrays + 1,)
        The first coordinate of each array, then d.
    bodies, tails : Runs
        For each array, the coordinates covered by blocks, and the remainder, which is sent exactly. A small array is all tail.
    rows : Rows
        The rows along each array's first dimension. A vector or a small array is one row.
    pieces : list of Piece
        The runs of blocks that are processed at a time. Together they cover the bodies.
    sizes, arrays : numpy.ndarray, shape (blocks,)
        The size of each block, and the index of its array.
    words : numpy.ndarray, shape (blocks,)
        The length of each block's bitmaps, in 64-bit words.
    tail_arrays : numpy.ndarray
        The index of the array of each entry in the tails.
    """

    def __init__(self, shapes: tuple[tuple[int, ...], ...]) -> None:
        counts = np.array([math.prod(shape) for shape in shapes], np.int64)
        self.edges: Integers = np.append(0, np.cumsum(counts))
        starts, in_blocks = self.edges[:-1], np.where(counts > SMALL_ARRAY, counts - counts % WORD, 0)
        self.bodies, self.tails = Runs(starts, in_blocks), Runs(starts + in_blocks, counts - in_blocks)

        rows = np.where(in_blocks, [shape[0] if len(shape) > 1 else 1 for shape in shapes], 1)
        widths = np.repeat(counts // rows, rows)
        self.rows = Rows(np.append(0, np.cumsum(widths)), widths, np.cumsum(rows) - rows)

        self.pieces: list[Piece] = []
        table: list[tuple[int, int]] = []
        for array, (start, stop) in enumerate(zip(starts.tolist(), self.tails.starts.tolist(), strict=True)):
            for first in range(start, stop, _PIECE):
                sizes = block_sizes(min(_PIECE, stop - first))
                coordinates = slice(first, first + sum(sizes))
                self.pieces.append(Piece(len(self.pieces), array, coordinates, slice(len(table), len(table) + len(sizes))))
                table += [(size, array) for size in sizes]
        self.sizes, self.arrays = np.array(table, np.int64).reshape(-1, 2).T.copy()
        ends = np.cumsum(self.sizes) + (np.cumsum(self.tails.lengths) - self.tails.lengths)[self.arrays]
        self._first_rows = np.searchsorted(self.rows.edges, ends - self.sizes, side="right") - 1
        self._end_rows = np.searchsorted(self.rows.edges, ends)
        self.words = self.sizes // WORD
        self.tail_arrays = np.repeat(np.arange(len(shapes)), self.tails.lengths)
        self._piece_edges = np.array([0, *(piece.blocks.stop for piece in self.pieces)])

    @functools.cached_property
    def pieces_of(self) -> list[list[Piece]]:
        """The `pieces` of each array."""
        pieces: list[list[Piece]] = [[] for _ in self.edges[1:]]
        for piece in self.pieces:
            pieces[piece.array].append(piece)
        return pieces

    @functools.cached_property
    def batches(self) -> list[list[Piece]]:
        """The `pieces` in order, of which consecutive small ones are quantised together."""
        batches: list[list[Piece]] = []
        room = 0
        for piece in self.pieces:
            if piece.size > room:
                batches.append([])
                room = _PIECE
            batches[-1].append(piece)
            room -= piece.size
        return batches

    @functools.cached_property
    def _tail_edges(self) -> list[int]:
        return [0, *accumulate(self.tails.lengths.tolist())]

    def tail_of(self, array: int) -> slice:
        """Return the place that the tail of the array at this index has among all tails."""
        return slice(self._tail_edges[array], self._tail_edges[array + 1])

    def in_arrays(self, arrays: Sequence[int] | npt.NDArray[np.integer]) -> Mask:
        """Return the mask of the blocks of the arrays at these indices."""
        chosen = np.zeros(self.edges.size - 1, np.bool_)
        chosen[arrays] = True
        return chosen[self.arrays]

    @functools.cached_property
    def groups(self) -> list[range]:
        """The indices of consecutive arrays that are processed together: small ones, or a large one by itself."""
        firsts = [0]
        for array, stop in enumerate(self.edges[1:].tolist()):
            if array > firsts[-1] and stop - self.edges[firsts[-1]] > _GROUP:
                firsts.append(array)
        return [range(first, stop) for first, stop in pairwise([*firsts, self.edges.size - 1])]

    def touched_by(self, rows: Mask | None) -> tuple[Mask, Mask]:
        """Return two masks: which arrays, and which rotation blocks, overlap the model rows marked in ``rows`` (None: all)."""
        if rows is None:
            return np.ones(self.edges.size - 1, np.bool_), np.ones(self.sizes.size, np.bool_)
        before = _sums_before(rows)
        return self.touched_arrays(rows), before[self._end_rows] > before[self._first_rows]

    def touched_arrays(self, rows: Mask) -> Mask:
        """Return the mask of the arrays that have any of the marked ``rows``."""
        return np.asarray(np.logical_or.reduceat(rows, self.rows.firsts))

    def word_offsets(self, sent: Mask) -> Integers:
        """Return the word at which each block begins in a bitmap of the ``sent`` ones, then its end; (..., blocks + 1)."""
        return _sums_before(self.words * sent)

    def piece_offsets(self, sent: Mask) -> Integers:
        """Return the `word_offsets` of the pieces, shape (..., pieces + 1)."""
        return np.asarray(self.word_offsets(sent)[..., self._piece_edges])

    @functools.cached_property
    def whole_offsets(self) -> Integers:
        """The `piece_offsets` if all blocks are sent."""
        return self.piece_offsets(np.ones(self.sizes.size, np.bool_))

    def untouched_in(self, piece: Piece, rows: Mask) -> Runs:
        """Return the coordinate ranges of the model rows not marked in ``rows``, within and relative to the slice ``piece``."""
        first = self._first_rows[piece.blocks.start]
        end = self._end_rows[piece.blocks.stop - 1]
        padded = np.ones(end - first + 2, np.bool_)
        padded[1:-1] = rows[first:end]
        (changes,) = (padded[1:] != padded[:-1]).nonzero()
        bounds = np.minimum(np.maximum(self.rows.edges[first + changes] - piece.coordinates.start, 0), piece.size)
        return Runs(bounds[::2].copy(), bounds[1::2] - bounds[::2])


def _sums_before(values: Integers | Mask) -> Integers:
    """Return the sum of the values before each one, then that of all, along the last axis."""
    sums = np.zeros((*values.shape[:-1], values.shape[-1] + 1), np.int64)
    np.add.accumulate(values, axis=-1, dtype=np.int64, out=sums[..., 1:])
    return sums


blocks_of = functools.lru_cache(maxsize=256)(Blocks)

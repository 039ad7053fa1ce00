"""Decode many updates side by side, a few blocks at a time, so that coordinate clipping never holds a dense update."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from flwr_robustcomp.compressors.arraywise.blocks import Blocks, Piece
from flwr_robustcomp.compressors.arraywise.queries import Products, Stack, Witnesses
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats, Integers, Mask
from flwr_robustcomp.compressors.columns import NARROWEST, Reader
from flwr_robustcomp.ops.clipping import PackedWindow
from flwr_robustcomp.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.ops.planes import PackedBlocks, decode

_ENTRIES = 1 << 18
"""Target number of entries decoded at a time, over all updates: 1 MiB in float32, which fits a core's cache."""

_DEFERRED = 16 * MAX_BLOCK
"""Target number of coordinates for one window that is decoded as it is clipped."""

_DECODED = 1 << 20
"""Total entries decoded at a time from all non-`Arraywise` updates. It is large because each step costs a call per update."""

_TINY = 1e-30
"""A negligible value that replaces entries quantised to zero, because coordinate clipping skips mostly zero coordinates."""

_SAMPLED = 16
"""Coordinate clipping tests its limits on a sample: one rotation block in this many, from every second MiB of an array."""


class Window(NamedTuple):
    """The decoded values of m updates on a range of consecutive coordinates of one array.

    Attributes
    ----------
    coordinates : slice
        The range in the flat vector.
    values : numpy.ndarray, shape (m, n), or PackedWindow
        Contiguous, and overwritten by the next window. As in an unclipped sum, a model row that any update changes carries the
        quantisation noise of all updates.
    rare : numpy.ndarray of bool, shape (n,)
        Marks the coordinates in model rows that at most half of the updates change.
    """

    coordinates: slice
    values: Floats | PackedWindow
    rare: Mask


class Windows:
    """Decodes m `Arraywise` updates side by side, one coordinate range (window) at a time. Thread-safe.

    ``factors`` (m, arrays) scales the arrays of the updates in the ``stack``.
    """

    def __init__(self, stack: Stack, factors: Doubles, dtype: np.dtype[np.floating]) -> None:
        self._stack = stack
        self._blocks = stack.form.blocks
        self._factors = factors
        self._dtype = dtype

    @functools.cached_property
    def quantised(self) -> Doubles:
        """The root mean square of each array's quantised part, shape (m, arrays)."""
        blocks = self._blocks
        arrays = self._factors.shape[1]
        squares = [np.bincount(blocks.arrays[v.sent], np.square(v.norms, dtype=float), arrays) for v in self._stack.vectors]
        return np.asarray(self._factors * np.sqrt(squares / np.diff(blocks.edges)))

    @functools.cached_property
    def _row_masks(self) -> tuple[Mask | None, Mask | None]:
        """The model rows that any update changes, and those that over half of them change. None stands for all."""
        touches = np.zeros(len(self._blocks.rows), np.int64)
        for vector in self._stack.vectors:
            touches += 1 if vector.rows is None else vector.rows
        touched, common = touches > 0, 2 * touches > len(self._stack)
        return None if touched.all() else touched, None if common.all() else common

    def of(self, array: int) -> Iterator[Window]:
        """Yield all updates' values in the array at this index, range by range in order. All-zero ranges may be skipped."""
        m = len(self._stack)
        buffer = np.empty((m, max(1, _ENTRIES // (m * MAX_BLOCK)) * MAX_BLOCK), self._dtype)
        for piece in self._blocks.pieces_of[array]:
            yield from self._of_piece(piece, buffer, range(0, piece.size, buffer.shape[1]))
        start = int(self._blocks.tails.starts[array])
        size = int(self._blocks.tails.lengths[array])
        if size:
            yield Window(slice(start, start + size), self._tail(array), np.zeros(size, np.bool_))

    def sample(self, array: int, draw: int = 0) -> Iterator[Window]:
        """Yield all updates' values in evenly spaced blocks of the array at this index; nothing if the array is small."""
        if len(pieces := self._blocks.pieces_of[array]) > 1:
            buffer = np.empty((len(self._stack), MAX_BLOCK), self._dtype)
            for piece in pieces[draw % 2 :: 2]:
                yield from self._of_piece(piece, buffer, _sampled_starts(piece.size, draw))

    def _of_piece(self, piece: Piece, room: Floats, starts: range) -> Iterator[Window]:
        """Decode all updates into the buffer ``room`` and yield it, at the ``starts`` in the array slice ``piece``."""
        m, width = room.shape
        first = piece.coordinates.start
        packed = self._packed(piece)
        defers = not self._stack.exact(piece)
        touched_rows, common_rows = self._row_masks
        touched = _inside(self._blocks, piece, touched_rows)
        rare = _filled(piece.size, value=False) if common_rows is None else ~_inside(self._blocks, piece, common_rows)
        for part in _parts(starts, width, piece.size, longest=_DEFERRED if defers else width):
            size = part.stop - part.start
            if touched_rows is not None and not np.count_nonzero(touched[part]):
                continue
            coordinates = slice(first + part.start, first + part.stop)
            if defers and size % MAX_BLOCK == 0:
                yield Window(coordinates, PackedWindow(packed, part.start, touched[part], room), rare[part])
                continue
            values = room.reshape(-1)[: m * size].reshape(m, -1)
            self._decode(values, piece, packed, part.start)
            if touched_rows is not None and not touched[part].all():
                values *= touched[part]
            yield Window(coordinates, values, rare[part])

    def _packed(self, piece: Piece) -> PackedBlocks:
        return self._stack.packed(piece, self._factors[:, piece.array], self._dtype)

    def _decode(self, out: Floats, piece: Piece, packed: PackedBlocks, start: int) -> None:
        """Write all updates' values from an offset in a piece on, also of those that are not quantised."""
        decode(out, packed, start)
        for i, values in self._unquantised(piece, start, start + out.shape[1]):
            out[i] = values

    def _unquantised(self, piece: Piece, start: int, stop: int) -> Iterator[tuple[int, Floats]]:
        """Yield the index and the scaled values in a range of a piece, for each update that is exact there."""
        factors = self._factors[:, piece.array]
        for i, entries in self._stack.exact(piece).items():
            yield i, entries[start:stop] * self._dtype.type(factors[i])

    def _tail(self, array: int) -> Floats:
        """Return all updates' scaled entries outside the blocks of the array at this index."""
        entries = self._stack.tails[:, self._blocks.tail_of(array)].astype(self._dtype, copy=False)
        return entries * self._factors[:, array, None].astype(self._dtype)

    def at(self, array: int, ranges: Sequence[slice]) -> Iterator[Floats]:
        """Yield all updates' values, without row masks, in ascending ranges of an array: blocks of one piece, or its tail."""
        for piece, packed, start, size in self._in_pieces(array, ranges):
            yield self._decoded(piece, packed, start, size)
        if ranges[-1].start == self._blocks.bodies.lengths[array]:
            yield self._tail(array)

    def multipliers(self, array: int, ranges: Sequence[slice]) -> Iterator[Callable[[Witnesses], Products]]:
        """Like `at`, but yield a function that multiplies those values with witnesses, without holding them all."""
        for piece, packed, start, _ in self._in_pieces(array, ranges):
            yield functools.partial(self._products, piece, packed, start)
        if ranges[-1].start == self._blocks.bodies.lengths[array]:
            yield lambda witnesses: witnesses.products(self._tail(array))

    def _in_pieces(self, array: int, ranges: Sequence[slice]) -> Iterator[tuple[Piece, PackedBlocks, int, int]]:
        """Yield the piece of each range of an array's blocks, its packed values, and the range's offset in it and size."""
        offset = 0
        for piece in self._blocks.pieces_of[array]:
            inside = [part for part in ranges if offset <= part.start < offset + piece.size]
            if inside:
                packed = self._packed(piece)
            for part in inside:
                yield piece, packed, part.start - offset, part.stop - part.start
            offset += piece.size

    def _products(self, piece: Piece, packed: PackedBlocks, start: int, witnesses: Witnesses) -> Products:
        products = witnesses.packed_products(packed, start)
        for i, values in self._unquantised(piece, start, start + witnesses.values.shape[1]):
            products.dots[i : i + 1], products.squares[i : i + 1] = witnesses.products(values[None])
        return products

    def _decoded(self, piece: Piece, packed: PackedBlocks, start: int, size: int) -> Floats:
        values = np.empty((len(self._stack), size), self._dtype)
        self._decode(values, piece, packed, start)
        return values


class DecodedWindows:
    """Decodes m updates of any compressor side by side, one coordinate range (window) at a time, like `Windows`.

    Coordinate clipping skips coordinates where at least half of the updates are zero. Set ``rounded`` if the compressor rounds
    small entries to zero: in rows that most updates change, zeros then become tiny values (`_fill_zeros`).
    """

    def __init__(
        self, blocks: Blocks, readers: Sequence[Reader], factors: Doubles, dtype: np.dtype[np.floating], *, rounded: bool
    ) -> None:
        self._blocks, self._readers, self._factors, self._rounded = blocks, readers, factors.astype(dtype), rounded
        self.quantised = np.zeros_like(factors)

    def of(self, array: int) -> Iterator[Window]:
        """Yield all updates' decoded values in the array at this index, one coordinate range at a time, in order."""
        start, stop = self._blocks.edges[array : array + 2].tolist()
        width = max(1, _DECODED // (len(self._readers) * NARROWEST)) * NARROWEST
        edges = [start, *range(start - start % width + width, stop, width), stop]
        return self._windows(array, list(pairwise(edges)), min(width, stop - start))

    def sample(self, array: int, draw: int = 0) -> Iterator[Window]:
        """Yield all updates' values in evenly spaced blocks of a large array, the same blocks as `Windows.sample`."""
        pieces = self._blocks.pieces_of[array]
        ranges = [
            (piece.coordinates.start + start, piece.coordinates.start + min(start + MAX_BLOCK, piece.size))
            for piece in pieces[draw % 2 :: 2]
            for start in _sampled_starts(piece.size, draw)
        ]
        return self._windows(array, ranges if len(pieces) > 1 else [], MAX_BLOCK)

    def at(self, array: int, ranges: Sequence[slice]) -> Iterator[Floats]:
        """Yield all updates' values in each of these ranges, which count from the start of the array at this index."""
        first = int(self._blocks.edges[array])
        for part in ranges:
            yield next(self._windows(array, [(first + part.start, first + part.stop)], part.stop - part.start)).values  # type: ignore[misc]

    def _windows(self, array: int, ranges: Sequence[tuple[int, int]], width: int) -> Iterator[Window]:
        m = len(self._readers)
        buffer, rare = np.empty(m * width, self._factors.dtype), np.zeros(width, np.bool_)
        for start, stop in ranges:
            values = buffer[: m * (stop - start)].reshape(m, -1)
            for row, read, factor in zip(values, self._readers, self._factors[:, array], strict=True):
                np.multiply(read(start, stop), factor, out=row)
            if self._rounded:
                rows = self._blocks.rows.edges
                _fill_zeros(values, np.append(0, rows[slice(*rows.searchsorted([start + 1, stop]))] - start))
            yield Window(slice(start, stop), values, rare[: stop - start])


def _sampled_starts(size: int, draw: int) -> range:
    """Return the offsets of every `_SAMPLED`-th block in a piece. The lowest bit of ``draw`` has chosen the piece."""
    return range(draw // 2 % _SAMPLED * MAX_BLOCK, size, _SAMPLED * MAX_BLOCK)


def _fill_zeros(values: Floats, firsts: Integers) -> None:
    """Replace zeros by a tiny value in the model rows that most updates change, so that clipping does not skip them.

    Otherwise an attacker goes unclipped wherever most honest entries were rounded to zero. ``firsts`` are the rows' offsets in
    ``values``, shape (m, n). Coordinates that are zero in all updates stay zero. Nothing is replaced if most updates are mostly
    zero in these rows, as clipping would then remove most of the signal.
    """
    m, moved, lengths = len(values), values != 0, np.diff(firsts, append=values.shape[1])
    counts = np.add.reduceat(moved, firsts, axis=1, dtype=np.int64)  # (m, rows)
    common = 2 * np.count_nonzero(counts, axis=0) > m
    if 2 * np.count_nonzero(2 * counts[:, common].sum(axis=1) > lengths[common].sum()) > m:
        values += (~moved & (np.repeat(common, lengths) & moved.any(axis=0))) * values.dtype.type(_TINY)


def _parts(starts: range, width: int, size: int, longest: int) -> Iterator[slice]:
    """Yield the slices of ``width`` from each of the ``starts``, cut off at ``size``. Adjacent whole ones are merged."""
    merged = max(1, longest // width) if starts.step == width else 1
    whole = [start for start in starts if start + width <= size]
    for index in range(0, len(whole), merged):
        run = whole[index : index + merged]
        yield slice(run[0], run[-1] + width)
    for start in starts[len(whole) :]:
        yield slice(start, size)


def _inside(blocks: Blocks, piece: Piece, rows: Mask | None) -> Mask:
    """Return a mask of the coordinates of ``piece``, a slice of one array, that lie in the marked ``rows`` (None: all)."""
    if rows is None:
        return _filled(piece.size, value=True)
    inside = np.ones(piece.size, np.bool_)
    blocks.untouched_in(piece, rows).clear(inside)
    return inside


@functools.lru_cache(maxsize=16)
def _filled(size: int, *, value: bool) -> Mask:
    """Return a mask of one value, which its users share."""
    return np.full(size, value)

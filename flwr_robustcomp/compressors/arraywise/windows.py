"""Many packed vectors on the model's own coordinates, a few blocks at a time, so that none of them becomes dense."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from flwr_robustcomp.compressors.arraywise.blocks import Blocks, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.ops.columns import Reader
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK

__all__ = ["DecodedWindows", "Window", "Windows"]

_ENTRIES = 1 << 18
"""Of a window: 1 MiB in single precision, which stays in a core's cache."""

_DECODED = 1 << 20
"""Entries of a window whose rows are decoded one by one: each costs a call."""

_NARROWEST = 4 * MAX_BLOCK
"""Such windows end at multiples of this, as segments of entropy-coded levels do."""

_TINY = 1e-30
"""Counts as a value, and adds nothing to a sum."""

_SAMPLED = 16
"""A sample takes one block in so many, from every second piece."""


class Window(NamedTuple):
    """Neighbouring coordinates of one array, in m vectors.

    Attributes
    ----------
    coordinates : slice
        Their place in the flat vector.
    values : numpy.ndarray, shape (m, n)
        Contiguous, and valid until the next window. As in a packed sum, a row that any vector touches has the rounding errors
        of all.
    rare : numpy.ndarray of bool, shape (n,)
        The coordinates in rows that at most half of the vectors touch.
    """

    coordinates: slice
    values: Floats
    rare: Mask


class Windows:
    """The arrays of m `Coded` vectors, times factors of shape (m, arrays). Several threads may read at once.

    ``readers`` give the blocks of the vectors that came in another form; their `Coded` holds rows and tails alone.
    ``quantised``, shape (m, arrays), is the root mean square of what came in planes.
    """

    def __init__(
        self,
        form: Form,
        vectors: Sequence[Coded],
        readers: Mapping[int, Reader],
        factors: Doubles,
        dtype: np.dtype[np.floating],
    ) -> None:
        self._form, self._vectors, self._readers, self._factors, self._dtype = form, vectors, readers, factors, dtype
        blocks, touches = form.blocks, np.zeros(len(form.blocks.rows), np.int64)
        for vector in vectors:
            touches += 1 if vector.rows is None else vector.rows
        self._touched, self._common = touches > 0, 2 * touches > len(vectors)
        self._pieces = {array: list(group) for array, group in groupby(blocks.pieces, attrgetter("array"))}
        tails = np.array([vector.tails for vector in vectors], dtype)
        self._tails = np.split(tails, np.cumsum(blocks.tails.lengths)[:-1], axis=1)
        squares = [np.bincount(blocks.arrays[v.sent], np.square(v.norms, dtype=float), factors.shape[1]) for v in vectors]
        self.quantised = factors * np.sqrt(squares / np.diff(blocks.edges))

    def of(self, array: int) -> Iterator[Window]:
        """Yield an array in order. What no vector touches may be skipped."""
        m, tail, start = len(self._vectors), self._tails[array], int(self._form.blocks.tails.starts[array])
        room = np.empty((m, max(1, _ENTRIES // (m * MAX_BLOCK)) * MAX_BLOCK), self._dtype)
        for piece in self._pieces.get(array, ()):
            yield from self._of_piece(piece, room, step=room.shape[1])
        if size := tail.shape[1]:
            values = tail * self._factors[:, array, None].astype(self._dtype)
            yield Window(slice(start, start + size), values, np.zeros(size, np.bool_))

    def sample(self, array: int) -> Iterator[Window]:
        """Yield evenly spaced blocks of a large array, and nothing of a small one."""
        if len(pieces := self._pieces.get(array, [])) > 1:
            room = np.empty((len(self._vectors), MAX_BLOCK), self._dtype)
            for piece in pieces[::2]:
                yield from self._of_piece(piece, room, step=_SAMPLED * MAX_BLOCK)

    def _of_piece(self, piece: Piece, room: Floats, step: int) -> Iterator[Window]:
        """Yield windows of a piece in ``room``, one every ``step`` coordinates."""
        (m, width), first, factors = room.shape, piece.coordinates.start, self._factors[:, piece.array]
        quantised = [vector.quantised(piece) for vector in self._vectors]
        exact = {i: entries for i, vector in enumerate(self._vectors) if (entries := vector.values(piece)) is not None}
        silent = [i for i in range(m) if quantised[i] is None and i not in exact and i not in self._readers]
        unpack = self._form.unpacker(piece, quantised, factors, room.dtype)
        touched, rare = _inside(self._form, piece, self._touched), ~_inside(self._form, piece, self._common)
        whole = touched.all()
        for start in range(0, piece.size, step):
            part = slice(start, min(start + width, piece.size))
            if not (whole or touched[part].any()):
                continue
            values = room.reshape(-1)[: m * (part.stop - start)].reshape(m, -1)
            unpack(values, start)
            for i, entries in exact.items():
                np.multiply(entries[part], room.dtype.type(factors[i]), out=values[i])
            for i, read in self._readers.items():
                np.multiply(read(first + start, first + part.stop), room.dtype.type(factors[i]), out=values[i])
            if silent:
                values[silent] = 0
            if not (whole or touched[part].all()):
                values *= touched[part]
            yield Window(slice(first + start, first + part.stop), values, rare[part])


class DecodedWindows:
    """The same as `Windows`, for m vectors of any compressor.

    Their zeros show what is rare, and has no range. With ``rounded``, small entries were rounded to zero, and only rows do.
    """

    def __init__(
        self, blocks: Blocks, readers: Sequence[Reader], factors: Doubles, dtype: np.dtype[np.floating], *, rounded: bool
    ) -> None:
        self._blocks, self._readers, self._factors, self._rounded = blocks, readers, factors.astype(dtype), rounded
        self.quantised = np.zeros_like(factors)

    def of(self, array: int) -> Iterator[Window]:
        """Yield an array in order."""
        start, stop = self._blocks.edges[array : array + 2].tolist()
        width = max(1, _DECODED // (len(self._readers) * _NARROWEST)) * _NARROWEST
        edges = [start, *range(start - start % width + width, stop, width), stop]
        return self._windows(array, list(pairwise(edges)), min(width, stop - start))

    def sample(self, array: int) -> Iterator[Window]:
        """Yield the blocks that `Windows.sample` does."""
        pieces = [piece.coordinates for piece in self._blocks.pieces if piece.array == array]
        step = _SAMPLED * MAX_BLOCK
        ranges = [(a, min(a + MAX_BLOCK, piece.stop)) for piece in pieces[::2] for a in range(piece.start, piece.stop, step)]
        return self._windows(array, ranges if len(pieces) > 1 else [], MAX_BLOCK)

    def _windows(self, array: int, ranges: Sequence[tuple[int, int]], width: int) -> Iterator[Window]:
        m = len(self._readers)
        room, rare = np.empty(m * width, self._factors.dtype), np.zeros(width, np.bool_)
        for start, stop in ranges:
            values = room[: m * (stop - start)].reshape(m, -1)
            for row, read, factor in zip(values, self._readers, self._factors[:, array], strict=True):
                np.multiply(read(start, stop), factor, out=row)
            if self._rounded:
                rows = self._blocks.rows.edges
                _fill_zeros(values, np.append(0, rows[slice(*rows.searchsorted([start + 1, stop]))] - start))
            yield Window(slice(start, stop), values, rare[: stop - start])


def _fill_zeros(values: Floats, firsts: Integers) -> None:
    """Give the coordinates of common rows a range, by making their zeros `_TINY`; ``firsts`` are where the rows begin.

    Otherwise an attacker is free wherever most honest entries were small enough to be rounded away. Coordinates that nobody
    moves stay zero. So does a window that is mostly zeros, as with few levels, where a range would clip most of the signal.
    """
    m, moved, lengths = len(values), values != 0, np.diff(firsts, append=values.shape[1])
    counts = np.add.reduceat(moved, firsts, axis=1, dtype=np.int64)  # (m, rows)
    common = 2 * np.count_nonzero(counts, axis=0) > m
    if 2 * np.count_nonzero(2 * counts[:, common].sum(axis=1) > lengths[common].sum()) > m:
        values += (~moved & (np.repeat(common, lengths) & moved.any(axis=0))) * values.dtype.type(_TINY)


def _inside(form: Form, piece: Piece, rows: Mask) -> Mask:
    """Return which coordinates of a piece lie in these rows."""
    inside = np.ones(piece.size, np.bool_)
    if not rows.all():
        form.blocks.untouched_in(piece, rows).clear(inside)
    return inside

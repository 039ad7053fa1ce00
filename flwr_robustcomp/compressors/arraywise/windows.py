"""Decode many updates side by side, a few blocks at a time, so that coordinate clipping never holds a dense update."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from flwr_robustcomp.compressors.arraywise.blocks import Blocks, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.ops.clipping import PackedBlock
from flwr_robustcomp.compressors.ops.columns import Reader
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK

__all__ = ["DecodedWindows", "Window", "Windows"]

_ENTRIES = 1 << 18
"""Target number of entries decoded at a time, over all updates: 1 MiB in float32, which fits a core's cache."""

_DECODED = 1 << 20
"""Total entries decoded at a time from all non-`Arraywise` updates. It is large because each step costs a call per update."""

_NARROWEST = 4 * MAX_BLOCK
"""Updates are decoded in coordinate ranges aligned to multiples of this, so that entropy decoding can start at each range."""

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
    values : numpy.ndarray, shape (m, n), or PackedBlock
        Contiguous, and overwritten by the next window. As in an unclipped sum, a model row that any update changes carries the
        quantisation noise of all updates.
    rare : numpy.ndarray of bool, shape (n,)
        Marks the coordinates in model rows that at most half of the updates change.
    """

    coordinates: slice
    values: Floats | PackedBlock
    rare: Mask


class Windows:
    """Decodes m `Arraywise` updates side by side, one coordinate range (window) at a time. Thread-safe.

    ``vectors`` are the parsed updates, and ``factors`` (m, arrays) scales their arrays. ``readers`` maps the index of each
    update in another format to its decoder; ``vectors`` then supplies only its row mask and its entries outside rotation
    blocks. The attribute ``quantised`` (m, arrays) holds the root mean square of each array's quantised part.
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
        tails = np.array([vector.tails for vector in vectors], dtype)
        self._tails = np.split(tails, np.cumsum(blocks.tails.lengths)[:-1], axis=1)
        squares = [np.bincount(blocks.arrays[v.sent], np.square(v.norms, dtype=float), factors.shape[1]) for v in vectors]
        self.quantised = factors * np.sqrt(squares / np.diff(blocks.edges))

    def of(self, array: int) -> Iterator[Window]:
        """Yield all updates' values in the array at this index, range by range in order. All-zero ranges may be skipped."""
        m, tail, start = len(self._vectors), self._tails[array], int(self._form.blocks.tails.starts[array])
        buffer = np.empty((m, max(1, _ENTRIES // (m * MAX_BLOCK)) * MAX_BLOCK), self._dtype)
        for piece in self._form.blocks.pieces_of[array]:
            yield from self._of_piece(piece, buffer, step=buffer.shape[1])
        if size := tail.shape[1]:
            values = tail * self._factors[:, array, None].astype(self._dtype)
            yield Window(slice(start, start + size), values, np.zeros(size, np.bool_))

    def sample(self, array: int) -> Iterator[Window]:
        """Yield all updates' values in evenly spaced blocks of the array at this index; nothing if the array is small."""
        if len(pieces := self._form.blocks.pieces_of[array]) > 1:
            buffer = np.empty((len(self._vectors), MAX_BLOCK), self._dtype)
            for piece in pieces[::2]:
                yield from self._of_piece(piece, buffer, step=_SAMPLED * MAX_BLOCK)

    def _of_piece(self, piece: Piece, room: Floats, step: int) -> Iterator[Window]:
        """Decode all updates into the buffer ``room`` and yield it, every ``step`` entries of the array slice ``piece``."""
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
            unmasked = whole or touched[part].all()
            decoded = unpack(values, start, bool(unmasked) and not self._readers)
            for i, entries in exact.items():
                np.multiply(entries[part], room.dtype.type(factors[i]), out=values[i])
            for i, read in self._readers.items():
                np.multiply(read(first + start, first + part.stop), room.dtype.type(factors[i]), out=values[i])
            if silent:
                values[silent] = 0
            if not unmasked:
                values *= touched[part]
            yield Window(slice(first + start, first + part.stop), decoded, rare[part])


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
        width = max(1, _DECODED // (len(self._readers) * _NARROWEST)) * _NARROWEST
        edges = [start, *range(start - start % width + width, stop, width), stop]
        return self._windows(array, list(pairwise(edges)), min(width, stop - start))

    def sample(self, array: int) -> Iterator[Window]:
        """Yield all updates' values in evenly spaced blocks of a large array, the same blocks as `Windows.sample`."""
        pieces = [piece.coordinates for piece in self._blocks.pieces_of[array]]
        step = _SAMPLED * MAX_BLOCK
        ranges = [(a, min(a + MAX_BLOCK, piece.stop)) for piece in pieces[::2] for a in range(piece.start, piece.stop, step)]
        return self._windows(array, ranges if len(pieces) > 1 else [], MAX_BLOCK)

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


def _inside(form: Form, piece: Piece, rows: Mask) -> Mask:
    """Return a mask of the coordinates of ``piece``, a slice of one array, that lie in the rows marked in ``rows``."""
    inside = np.ones(piece.size, np.bool_)
    if not rows.all():
        form.blocks.untouched_in(piece, rows).clear(inside)
    return inside

"""Decoding, sums, norms and inner products of parsed `Arraywise` payloads, one piece of an array at a time.

A `Stack` holds a round's payloads as tables, which `ops` reads without a Python call per update. The queries work on it, and
decode no whole vector unless they return one.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats, Integers, Mask
from flwr_robustcomp.compressors.columns import Signs, dense_dots, scale_of, sign_products
from flwr_robustcomp.ops import planes
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.hadamard import MAX_BLOCK, unrotate
from flwr_robustcomp.ops.norms import wide_squares
from flwr_robustcomp.ops.planes import PackedBlocks
from flwr_robustcomp.ops.signs import accumulate_block_signs, sign_dots
from flwr_robustcomp.ops.signs import gram as sign_gram

# -- payloads as tables --------------------------------------------------------------------------------------------------------

_ENTRIES = 1 << 18
"""Inner products that need decoding take about so many entries at a time."""


_MOST_ROUNDED_BITS = 3
"""With more planes, rounding the witnesses saves no time."""

_ROUNDED_NORM = 32_000
"""A witness is rounded to integers of about this norm. They fit 16 bits, and their products with a block fit 32."""


class Products(NamedTuple):
    """The inner products of m vectors with w witnesses, shape (m, w), and with themselves, shape (m,)."""

    dots: Doubles
    squares: Doubles


@dataclass(frozen=True)
class Witnesses:
    """The ``values`` of w dense vectors in a range of n coordinates, shape (w, n), with which many updates are multiplied."""

    values: Floats

    def products(self, rows: Floats) -> Products:
        """Return the products with dense rows, shape (m, n)."""
        return Products((rows @ self.values.T).astype(np.float64), np.vecdot(rows, rows).astype(np.float64))

    def packed_products(self, packed: PackedBlocks, start: int) -> Products:
        """Return the products with m packed vectors from an offset on. For a full block, the witnesses are `rounded`."""
        w, n = self.values.shape
        if n == MAX_BLOCK and packed.bits <= _MOST_ROUNDED_BITS:
            integers, units = self.rounded
            dots, squares = planes.integer_products(integers, packed, start)
            scales = packed.scales[:, start // MAX_BLOCK].astype(np.float64) / planes.GAIN
            return Products(dots[:, : units.size] * np.outer(scales, units), squares * scales**2)
        m = len(packed.scales)
        products = Products(np.empty((m, w)), np.empty(m))
        step = max(1, _ENTRIES // n)
        buffer = np.empty((min(step, m), n), packed.scales.dtype)
        for first in range(0, m, step):
            batch = slice(first, first + step)
            rows = buffer[: m - first]
            planes.decode(rows, packed.batch(first, first + step), start)
            products.dots[batch], products.squares[batch] = self.products(rows)
        return products

    @functools.cached_property
    def rounded(self) -> tuple[npt.NDArray[np.int16], Doubles]:
        """The values in integers, padded to an even number of rows, and each row's unit. That moves a cosine by about 1e-5."""
        w, n = self.values.shape
        units = np.sqrt(wide_squares(self.values)) / _ROUNDED_NORM
        readable = np.isfinite(units) & (units > np.sqrt(np.finfo(self.values.dtype).tiny))
        divisors = units[readable, None].astype(self.values.dtype)
        integers = np.zeros((w + w % 2, n), np.int16)
        integers[np.flatnonzero(readable)] = np.rint(self.values[readable] / divisors)
        return integers, units


@dataclass(frozen=True)
class Quantised:
    """The levels of k vectors of b bits in some blocks, as weighted sums of sign vectors.

    Attributes
    ----------
    rows : numpy.ndarray, shape (k,)
        The vectors' indices in their `Stack`.
    bitmaps : Bitmaps
        The k b planes, by vector and then by bit.
    scales : numpy.ndarray, shape (k, blocks)
        The factor on each block's levels.
    sizes : tuple of int
        The blocks' sizes.
    """

    rows: Integers
    bitmaps: Bitmaps
    scales: Doubles
    sizes: tuple[int, ...]

    @property
    def bits(self) -> int:
        """The number of planes of a vector."""
        return len(self.bitmaps) // len(self.rows)

    def plane_scales(self) -> Doubles:
        """Return the weight of each bitmap in each block, shape (k b, blocks)."""
        powers = 2.0 ** np.arange(self.bits)
        return (self.scales[:, None] * powers[:, None]).reshape(len(self.bitmaps), -1)

    def add_to(self, rotated: Floats, weights: Doubles) -> None:
        """Add the weighted sum to a rotated vector. ``weights`` has one for each vector of the stack."""
        scales = self.plane_scales() * np.repeat(weights[self.rows], self.bits)[:, None]
        accumulate_block_signs(rotated, self.bitmaps, scales, self.sizes)


class Stack:
    """The parsed payloads of m updates, to be read one piece of an array at a time."""

    def __init__(self, form: Form, vectors: Sequence[Coded]) -> None:
        self.form = form
        self.vectors = vectors
        self.scales = np.array([vector.scales for vector in vectors])  # (m, blocks)
        self._offsets = form.blocks.piece_offsets(np.array([vector.sent for vector in vectors]))  # (m, pieces + 1)
        self._buffers = Bitmaps.joined([vector.buffer for vector in vectors])
        self._plane_starts = 8 * self._offsets[:, -1:] * np.arange(form.bits)  # (m, bits)
        self._unquantised = [i for i, vector in enumerate(vectors) if vector.exact]

    def __len__(self) -> int:
        return len(self.vectors)

    @functools.cached_property
    def tails(self) -> Floats:
        """The entries outside the blocks, shape (m, entries)."""
        return np.array([vector.tails for vector in self.vectors])

    def exact(self, piece: Piece) -> dict[int, Floats]:
        """Return the entries in a piece, by index, of the vectors that have sent its array unquantised."""
        entries = {i: self.vectors[i].values(piece) for i in self._unquantised}
        return {i: values for i, values in entries.items() if values is not None}

    def quantised(self, piece: Piece) -> Quantised | None:
        """Return the levels in a piece of the vectors that have quantised any of it; None if no vector has."""
        starts = self._offsets[:, piece.number]
        words = self._offsets[:, piece.number + 1] - starts
        rows = np.flatnonzero(words)
        if not rows.size:
            return None
        bits = self.form.bits
        size = piece.size // 8
        buffers = self._buffers
        owners = rows.repeat(bits).reshape(-1, bits)
        offsets = self._plane_starts[rows] + 8 * starts[rows, None]
        with_gaps = np.flatnonzero(words[rows] < piece.size // WORD)
        if with_gaps.size:
            filled = np.zeros((with_gaps.size, bits, piece.size // WORD), np.uint64)
            for room, row in zip(filled, rows[with_gaps].tolist(), strict=True):
                self.vectors[row].copy_planes(room, piece)
            buffers = Bitmaps.joined([buffers, Bitmaps([filled.reshape(-1).view(np.uint8)])])
            owners[with_gaps] = len(self)
            offsets[with_gaps] = size * np.arange(with_gaps.size * bits).reshape(-1, bits)
        bitmaps = buffers.parts(owners.ravel(), offsets.ravel(), size)
        return Quantised(rows, bitmaps, self.scales[rows, piece.blocks], piece.sizes)

    def packed(self, piece: Piece, factors: Doubles, dtype: np.dtype[np.floating]) -> PackedBlocks:
        """Return a piece of all vectors, each times its factor, to be decoded to a dtype. Unquantised vectors give zeros."""
        form = self.form
        rotation = form.seed, form.round_, form.first_sign(piece)
        scales = np.zeros((len(self), len(piece.sizes)), dtype)
        quantised = self.quantised(piece)
        if quantised is None:
            return PackedBlocks(None, np.arange(0), scales, form.bits, *rotation)
        scales[quantised.rows] = factors[quantised.rows, None] * quantised.scales
        return PackedBlocks(quantised.bitmaps, quantised.rows, scales, form.bits, *rotation)


# -- queries -------------------------------------------------------------------------------------------------------------------

_ONLY_ROW = np.arange(1)

_COLUMNS = 1 << 13
"""Entries per vector that are converted to float64 at a time for the Gram matrix of the unquantised values."""


def decode(form: Form, vector: Coded, room: Floats | None = None) -> Floats:
    """Decode a parsed payload into a dense vector. It is bit-identical on every processor, as scaling is done last.

    The folded vector is written to ``room``, which is also the result unless anything is folded.
    """
    out = np.empty(form.blocks.edges[-1], vector.tails.dtype) if room is None else room
    form.blocks.tails.scatter(out, vector.tails)
    for piece in form.blocks.pieces:
        _decode_piece(form, out[piece.coordinates], vector, piece, vector.rows)
    return form.folding.unfold(out)


def decode_array(form: Form, out: Floats, vector: Coded, array: int, rows: Mask | None, weight: float = 1.0) -> None:
    """Decode the array at this index into ``out``. Quantisation noise stays only in the marked ``rows`` (None: in all).

    A ``weight`` is applied before the rotation, so that the product is rounded as in `accumulate`.
    """
    if array not in form.folding.arrays:
        _decode_folded_array(form, out, vector, array, rows, weight)
        return
    folded = np.empty(math.prod(form.folding.folded_shapes[array]), out.dtype)
    _decode_folded_array(form, folded, vector, array, rows, weight)
    form.folding.write_unfolded_array(out, folded, array)


def _decode_folded_array(form: Form, out: Floats, vector: Coded, array: int, rows: Mask | None, weight: float) -> None:
    pieces = form.blocks.pieces_of[array]
    stack = Stack(form, [vector]) if pieces and weight != 1 else None
    start = 0
    for piece in pieces:
        part = out[start : start + piece.size]
        start += piece.size
        if stack is None:
            _decode_piece(form, part, vector, piece, rows)
        else:
            part[:] = 0
            _add_piece(part, stack, np.array([weight]), piece, rows)
    out[start:] = weight * _tail(vector, array).astype(np.float64)


def _tail(vector: Coded, array: int) -> Floats:
    """Return the entries of the array at this index that lie outside the blocks."""
    return vector.tails[vector.blocks.tail_of(array)]


def _decode_piece(form: Form, out: Floats, vector: Coded, piece: Piece, rows: Mask | None) -> None:
    values = vector.values(piece)
    if values is not None or not np.count_nonzero(vector.sent[piece.blocks]):
        out[:] = 0 if values is None else values
        return
    scales = vector.scales[None, piece.blocks].astype(out.dtype)
    packed = PackedBlocks(vector.planes_of(piece), _ONLY_ROW, scales, form.bits, form.seed, form.round_, form.first_sign(piece))
    planes.decode(out[None], packed, 0)
    if rows is not None:
        form.blocks.untouched_in(piece, rows).clear(out)


def exact_entries(form: Form, vector: Coded, array: int) -> Floats | None:
    """Return the entries of the array at this index if it was sent unquantised; otherwise None."""
    blocks = vector.blocks
    if any(vector.sent[piece.blocks].any() for piece in blocks.pieces_of[array]):
        return None
    tail = _tail(vector, array)
    body = vector.exact.get(array, np.zeros(blocks.bodies.lengths[array], tail.dtype))
    entries = np.concatenate([body, tail])
    if array not in form.folding.arrays:
        return entries
    if entries.any():
        return None
    return np.zeros(math.prod(form.folding.shapes[array]), tail.dtype)


def array_norms(vector: Coded) -> Doubles:
    """Return the l2 norm of each array from the stored block norms and unquantised entries, without decoding."""
    blocks = vector.blocks
    owners = np.concatenate([blocks.tail_arrays, blocks.arrays[vector.sent], np.array([*vector.exact], np.intp)])
    parts = np.concatenate([vector.tails, vector.norms, vector.exact_norms], dtype=np.float64)
    return np.sqrt(np.bincount(owners, np.square(parts, out=parts), blocks.edges.size - 1))


def accumulate(stack: Stack, out: Floats, weights: Doubles) -> None:
    """Add the weighted sum to ``out``, with weights of shape (m,) or (m, arrays). Rows that no vector updates are unchanged."""
    form = stack.form
    if not form.folding.arrays:
        _accumulate_folded(stack, out, weights)
        return
    total = np.zeros(form.blocks.edges[-1], out.dtype)
    _accumulate_folded(stack, total, weights)
    form.folding.add_unfolded(out, total)


def _accumulate_folded(stack: Stack, out: Floats, weights: Doubles) -> None:
    blocks = stack.form.blocks
    vectors = stack.vectors
    touched = touched_rows(vectors)
    weights = np.broadcast_to(weights.reshape(len(vectors), -1), (len(vectors), blocks.edges.size - 1))
    tails = _with_tails(blocks.tails.gather(out).astype(np.float64), vectors, weights)
    blocks.tails.scatter(out, tails.astype(out.dtype))
    for piece in blocks.pieces:
        _add_piece(out[piece.coordinates], stack, weights[:, piece.array], piece, touched)


def touched_rows(vectors: Sequence[Coded]) -> Mask | None:
    """Return the mask of the rows that any vector updates; None for all."""
    masks = [vector.rows for vector in vectors if vector.rows is not None]
    if len(masks) < len(vectors):
        return None
    return functools.reduce(np.logical_or, masks)


class FoldedSum:
    """What `accumulate` adds, but folded, and computed one array at a time. ``weights`` has shape (m, arrays)."""

    def __init__(self, stack: Stack, weights: Doubles, dtype: np.dtype[np.floating]) -> None:
        self._stack = stack
        self._weights = weights
        self._dtype = dtype
        self._touched = touched_rows(stack.vectors)

    @functools.cached_property
    @np.errstate(over="ignore", invalid="ignore")  # a strategy refuses a step that is not finite
    def _tails(self) -> Floats:
        """The sum outside the blocks, of all arrays at once."""
        blocks = self._stack.form.blocks
        return _with_tails(np.zeros(blocks.tail_arrays.size), self._stack.vectors, self._weights).astype(self._dtype)

    def of(self, array: int) -> Floats:
        """Return the sum in the array at an index, as a new vector."""
        blocks = self._stack.form.blocks
        tail = self._tails[blocks.tail_of(array)]
        if not blocks.pieces_of[array]:
            return tail.copy()
        out = np.zeros(blocks.edges[array + 1] - blocks.edges[array], self._dtype)
        start = 0
        with np.errstate(over="ignore", invalid="ignore"):
            for piece in blocks.pieces_of[array]:
                _add_piece(out[start : start + piece.size], self._stack, self._weights[:, array], piece, self._touched)
                start += piece.size
        out[start:] = tail
        return out


def _with_tails(total: Doubles, vectors: Sequence[Coded], weights: Doubles) -> Doubles:
    """Add the weighted sum of the entries outside the blocks to ``total``, and return that."""
    for vector, weight in zip(vectors, weights, strict=True):
        total += weight.repeat(vector.blocks.tails.lengths) * vector.tails
    return total


def _add_piece(out: Floats, stack: Stack, weights: Doubles, piece: Piece, touched: Mask | None) -> None:
    form = stack.form
    quantised = stack.quantised(piece)
    if quantised is not None:
        total = np.zeros(piece.size, out.dtype)
        quantised.add_to(total, weights)
        unrotate(total, form.seed, form.round_, first=form.first_sign(piece), out=total)
        if touched is not None:
            form.blocks.untouched_in(piece, touched).clear(total)
        out += total
    for i, values in stack.exact(piece).items():
        out += float(weights[i]) * values


def dots(stack: Stack, x: Floats) -> Doubles:
    """Return the inner product of each of m compressed updates with the dense vector x, shape (m,)."""
    form = stack.form
    x = form.folding.fold(x)
    products = dense_dots((vector.tails for vector in stack.vectors), form.blocks.tails.gather(x).astype(np.float64))
    for piece in form.blocks.pieces:
        quantised = stack.quantised(piece)
        if quantised is not None:
            products[quantised.rows] += _quantised_dots(form, piece, quantised, x[piece.coordinates])
        exact = stack.exact(piece)
        if exact:
            products[[*exact]] += dense_dots(exact.values(), x[piece.coordinates].astype(np.float64))
    return products


def gram(stack: Stack, chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
    """Return the Gram matrix of parsed `Arraywise` updates.

    ``chosen``, if given, indexes runs of 64 coordinates. Products of quantised arrays are then estimated from these runs alone.
    Folded updates are a sketch already, and are read whole.
    """
    if stack.form.folding.arrays:
        chosen = None
    return gram_of_pieces(stack, stack.form.blocks.pieces, chosen)


def gram_of_pieces(stack: Stack, pieces: Sequence[Piece], chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
    """Return the part of `gram` that comes from some pieces, and from the entries outside the blocks."""
    form = stack.form
    products = _dense_gram([vector.tails for vector in stack.vectors])
    for piece in pieces:
        quantised = stack.quantised(piece)
        exact = stack.exact(piece)
        if quantised is not None:
            products[np.ix_(quantised.rows, quantised.rows)] += _piece_gram(form, piece, quantised, chosen)
            for i, values in exact.items():
                products[i, quantised.rows] += 2 * _quantised_dots(form, piece, quantised, values)  # for both triangles
        if exact:
            products[np.ix_([*exact], [*exact])] += _dense_gram([*exact.values()])
    return (products + products.T) / 2


def _quantised_dots(form: Form, piece: Piece, quantised: Quantised, x: Floats) -> Doubles:
    rotated = np.asarray(form.rotate(x.astype(np.float64), piece), np.float64)
    products = quantised.plane_scales() * sign_dots(quantised.bitmaps, rotated, piece.sizes)  # (m bits, blocks)
    return np.asarray(products.reshape(len(quantised.rows), -1).sum(axis=1))


def _piece_gram(form: Form, piece: Piece, quantised: Quantised, chosen: npt.NDArray[np.intp] | None) -> Doubles | float:
    runs = None
    if chosen is not None:
        runs = chosen - piece.coordinates.start // WORD
        runs = runs[(runs >= 0) & (runs < piece.size // WORD)]
        if not runs.size:
            return 0.0
    factor = scale_of(int(form.blocks.edges[-1]), chosen) / scale_of(piece.size, runs)
    return factor * quantised_gram(quantised, runs)


def quantised_gram(quantised: Quantised, runs: npt.NDArray[np.intp] | None = None) -> Doubles:
    """Return the Gram matrix of k vectors' scaled levels, shape (k, k), or its estimate from some ``runs`` of 64."""
    b = quantised.bits
    if runs is None:
        pairs = sign_gram(quantised.bitmaps, None, quantised.plane_scales(), quantised.sizes)  # (k b, k b)
    else:
        pairs = sign_products(Signs(quantised.plane_scales(), quantised.sizes, [*quantised.bitmaps]), runs)
    return np.asarray(sum(pairs[j::b, k::b] for j in range(b) for k in range(b)))


def _dense_gram(rows: Sequence[Floats]) -> Doubles:
    products = np.zeros((len(rows), len(rows)))
    for start in range(0, rows[0].size, _COLUMNS):
        columns = np.array([row[start : start + _COLUMNS] for row in rows], np.float64)
        products += columns @ columns.T
    return products

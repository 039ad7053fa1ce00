"""Sums, norms and inner products of parsed `Arraywise` payloads, computed a slice at a time without decoding whole vectors."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.arraywise.stack import Quantised, Stack, Unpacker
from flwr_robustcomp.compressors.coding.masks import Floats, Mask
from flwr_robustcomp.compressors.ops.columns import Signs
from flwr_robustcomp.compressors.ops.hadamard import unrotate
from flwr_robustcomp.compressors.ops.products import dense_dots, scale_of
from flwr_robustcomp.compressors.ops.signs import accumulate_block_signs, sign_dots, sign_products

__all__ = [
    "accumulate",
    "array_norms",
    "decode",
    "decode_array",
    "dots",
    "exact_entries",
    "folded_sum",
    "gram",
    "gram_of_pieces",
    "quantised_gram",
    "touched_rows",
]

_COLUMNS = 1 << 13
"""Entries per vector that are converted to float64 at a time for the Gram matrix of the unquantised values."""


def decode(form: Form, vector: Coded) -> Floats:
    """Decode a parsed payload into a dense vector. It is bit-identical on every processor, as scaling is done last."""
    out = np.empty(form.blocks.edges[-1], vector.tails.dtype)
    form.blocks.tails.scatter(out, vector.tails)
    stack = Stack(form, [vector])
    for piece in form.blocks.pieces:
        _decode_piece(out[piece.coordinates], stack, piece, vector.rows)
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
    out[:] = 0
    form.folding.add_unfolded_array(out, folded, array)


def _decode_folded_array(form: Form, out: Floats, vector: Coded, array: int, rows: Mask | None, weight: float) -> None:
    stack = Stack(form, [vector])
    start = 0
    for piece in form.blocks.pieces_of[array]:
        part = out[start : start + piece.size]
        start += piece.size
        if weight == 1:
            _decode_piece(part, stack, piece, rows)
        else:
            part[:] = 0
            _add_piece(part, stack, np.array([weight]), piece, rows)
    out[start:] = weight * _tail(vector, array).astype(np.float64)


def _tail(vector: Coded, array: int) -> Floats:
    """Return the entries of the array at this index that lie outside the blocks."""
    lengths = vector.blocks.tails.lengths
    start = lengths[:array].sum()
    return vector.tails[start : start + lengths[array]]


def _decode_piece(out: Floats, stack: Stack, piece: Piece, rows: Mask | None) -> None:
    """Decode a piece of a stack's only vector."""
    values = stack.vectors[0].values(piece)
    if values is not None:
        out[:] = values
        return
    Unpacker(stack, piece, np.ones(1), out.dtype).write(out[None], 0)
    if rows is not None:
        stack.form.blocks.untouched_in(piece, rows).clear(out)


def exact_entries(form: Form, vector: Coded, array: int) -> Floats | None:
    """Return the entries of the array at this index if it was sent unquantised; otherwise None."""
    blocks = vector.blocks
    if vector.sent[blocks.arrays == array].any():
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
    return np.sqrt(np.bincount(owners, np.square(parts), blocks.edges.size - 1))


def accumulate(form: Form, out: Floats, vectors: Sequence[Coded], weights: Doubles) -> None:
    """Add the weighted sum to ``out``, with weights of shape (m,) or (m, arrays). Rows that no vector updates are unchanged."""
    if not form.folding.arrays:
        _accumulate_folded(form, out, vectors, weights)
        return
    total = np.zeros(form.blocks.edges[-1], out.dtype)
    _accumulate_folded(form, total, vectors, weights)
    form.folding.add_unfolded(out, total)


def _accumulate_folded(form: Form, out: Floats, vectors: Sequence[Coded], weights: Doubles) -> None:
    blocks = form.blocks
    touched = touched_rows(vectors)
    weights = np.broadcast_to(weights.reshape(len(vectors), -1), (len(vectors), blocks.edges.size - 1))
    tails = blocks.tails.gather(out).astype(np.float64)
    for vector, weight in zip(vectors, weights, strict=True):
        tails += weight.repeat(blocks.tails.lengths) * vector.tails
    blocks.tails.scatter(out, tails.astype(out.dtype))
    stack = Stack(form, vectors)
    for piece in blocks.pieces:
        _add_piece(out[piece.coordinates], stack, weights[:, piece.array], piece, touched)


def touched_rows(vectors: Sequence[Coded]) -> Mask | None:
    """Return the mask of the rows that any vector updates; None for all."""
    masks = [vector.rows for vector in vectors if vector.rows is not None]
    if len(masks) < len(vectors):
        return None
    return functools.reduce(np.logical_or, masks)


@np.errstate(over="ignore", invalid="ignore")  # a strategy refuses a step that is not finite
def folded_sum(stack: Stack, weights: Doubles, touched: Mask | None, dtype: np.dtype[np.floating], array: int) -> Floats:
    """Return what `accumulate` adds in the array at an index, but folded. ``weights`` has shape (m, arrays)."""
    blocks = stack.form.blocks
    out = np.zeros(blocks.edges[array + 1] - blocks.edges[array], dtype)
    start = 0
    for piece in blocks.pieces_of[array]:
        _add_piece(out[start : start + piece.size], stack, weights[:, array], piece, touched)
        start += piece.size
    if start < out.size:
        tail = slice(int(blocks.tails.lengths[:array].sum()), int(blocks.tails.lengths[: array + 1].sum()))
        total = np.zeros(out.size - start)
        for vector, weight in zip(stack.vectors, weights[:, array], strict=True):
            total += weight * vector.tails[tail]
        out[start:] = total
    return out


def _add_piece(out: Floats, stack: Stack, weights: Doubles, piece: Piece, touched: Mask | None) -> None:
    form = stack.form
    quantised = stack.quantised(piece)
    if quantised is not None:
        total = np.zeros(piece.size, out.dtype)
        scales = quantised.plane_scales() * np.repeat(weights[quantised.rows], form.bits)[:, None]
        accumulate_block_signs(total, quantised.bitmaps, scales, piece.sizes)
        unrotate(total, form.seed, form.round_, first=piece.first_sign, out=total)
        if touched is not None:
            form.blocks.untouched_in(piece, touched).clear(total)
        out += total
    for i, values in stack.exact(piece).items():
        out += float(weights[i]) * values


def dots(form: Form, vectors: Sequence[Coded], x: Floats) -> Doubles:
    """Return the inner product of each of m compressed updates with the dense vector x, shape (m,)."""
    x = form.folding.fold(x)
    products = dense_dots((vector.tails for vector in vectors), form.blocks.tails.gather(x).astype(np.float64))
    stack = Stack(form, vectors)
    for piece in form.blocks.pieces:
        quantised = stack.quantised(piece)
        if quantised is not None:
            products[quantised.rows] += _quantised_dots(form, piece, quantised, x[piece.coordinates])
        exact = stack.exact(piece)
        if exact:
            products[[*exact]] += dense_dots(exact.values(), x[piece.coordinates].astype(np.float64))
    return products


def gram(form: Form, vectors: Sequence[Coded], chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
    """Return the Gram matrix of parsed `Arraywise` updates.

    ``chosen``, if given, indexes runs of 64 coordinates. Products of quantised arrays are then estimated from these runs alone.
    Folded updates are a sketch already, and are read whole.
    """
    if form.folding.arrays:
        chosen = None
    return gram_of_pieces(Stack(form, vectors), form.blocks.pieces, chosen)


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
    pairs = sign_products(Signs(quantised.plane_scales(), quantised.sizes, quantised.bitmaps), runs)  # (k b, k b)
    return np.asarray(sum(pairs[j::b, k::b] for j in range(b) for k in range(b)))


def _dense_gram(rows: Sequence[Floats]) -> Doubles:
    products = np.zeros((len(rows), len(rows)))
    for start in range(0, rows[0].size, _COLUMNS):
        columns = np.array([row[start : start + _COLUMNS] for row in rows], np.float64)
        products += columns @ columns.T
    return products

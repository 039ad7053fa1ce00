"""Sums, norms and inner products of parsed `Arraywise` payloads, computed a slice at a time without decoding whole vectors."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles, Planes, bitmaps_of
from flwr_robustcomp.compressors.coding.masks import Floats, Mask
from flwr_robustcomp.compressors.ops.columns import Signs
from flwr_robustcomp.compressors.ops.hadamard import unrotate
from flwr_robustcomp.compressors.ops.products import dense_dots, scale_of
from flwr_robustcomp.compressors.ops.signs import accumulate_block_signs, sign_dots, sign_products

__all__ = ["accumulate", "array_norms", "decode", "decode_array", "dots", "exact_entries", "gram"]

_COLUMNS = 1 << 13
"""Entries per vector that are converted to float64 at a time for the Gram matrix of the unquantised values."""

T = TypeVar("T")


def decode(form: Form, vector: Coded) -> Floats:
    """Decode a parsed payload into a dense vector. It is bit-identical on every processor, as scaling is done last."""
    out = np.empty(form.blocks.edges[-1], vector.tails.dtype)
    form.blocks.tails.scatter(out, vector.tails)
    for piece in form.blocks.pieces:
        _decode_piece(form, out[piece.coordinates], vector, piece, vector.rows)
    return out


def decode_array(form: Form, out: Floats, vector: Coded, array: int, rows: Mask | None, weight: float = 1.0) -> None:
    """Decode the array at this index into ``out``. Quantisation noise stays only in the marked ``rows`` (None: in all).

    A ``weight`` is applied before the rotation, so that the product is rounded as in `accumulate`.
    """
    start = 0
    for piece in form.blocks.pieces_of[array]:
        part = out[start : start + piece.size]
        start += piece.size
        if weight == 1:
            _decode_piece(form, part, vector, piece, rows)
        else:
            part[:] = 0
            _add_piece(form, part, [vector], np.array([weight]), piece, rows)
    out[start:] = weight * _tail(vector, array).astype(np.float64)


def _tail(vector: Coded, array: int) -> Floats:
    """Return the entries of the array at this index that lie outside the blocks."""
    lengths = vector.blocks.tails.lengths
    start = lengths[:array].sum()
    return vector.tails[start : start + lengths[array]]


def _decode_piece(form: Form, out: Floats, vector: Coded, piece: Piece, rows: Mask | None) -> None:
    values = vector.values(piece)
    if values is not None:
        out[:] = values
        return
    quantised = vector.quantised(piece)
    if quantised is None:
        out[:] = 0
        return
    unpack = form.unpacker(piece, [quantised], np.ones(1), out.dtype)
    unpack(out[None], 0, False)
    if rows is not None:
        form.blocks.untouched_in(piece, rows).clear(out)


def exact_entries(vector: Coded, array: int) -> Floats | None:
    """Return the entries of the array at this index if it was sent unquantised; otherwise None."""
    blocks = vector.blocks
    if vector.sent[blocks.arrays == array].any():
        return None
    tail = _tail(vector, array)
    body = vector.exact.get(array, np.zeros(blocks.bodies.lengths[array], tail.dtype))
    return np.concatenate([body, tail])


def array_norms(vector: Coded) -> Doubles:
    """Return the l2 norm of each array from the stored block norms and unquantised entries, without decoding."""
    blocks = vector.blocks
    count = vector.blocks.edges.size - 1
    owners = np.concatenate([np.repeat(np.arange(count), blocks.tails.lengths), blocks.arrays[vector.sent], [*vector.exact]])
    parts = np.concatenate([vector.tails, vector.norms, vector.exact_norms], dtype=np.float64)
    return np.sqrt(np.bincount(owners.astype(np.intp), np.square(parts), count))


def accumulate(form: Form, out: Floats, vectors: Sequence[Coded], weights: Doubles) -> None:
    """Add the weighted sum to ``out``, with weights of shape (m,) or (m, arrays). Rows that no vector updates are unchanged."""
    blocks = form.blocks
    masks = [vector.rows for vector in vectors if vector.rows is not None]
    if len(masks) < len(vectors):
        touched = None
    else:
        touched = functools.reduce(np.logical_or, masks)
    weights = np.broadcast_to(weights.reshape(len(vectors), -1), (len(vectors), blocks.edges.size - 1))
    tails = blocks.tails.gather(out).astype(np.float64)
    for vector, weight in zip(vectors, weights, strict=True):
        tails += np.repeat(weight, blocks.tails.lengths) * vector.tails
    blocks.tails.scatter(out, tails.astype(out.dtype))
    for piece in blocks.pieces:
        _add_piece(form, out[piece.coordinates], vectors, weights[:, piece.array], piece, touched)


def _add_piece(form: Form, out: Floats, vectors: Sequence[Coded], weights: Doubles, piece: Piece, touched: Mask | None) -> None:
    quantised = _present(Coded.quantised, vectors, piece)
    if quantised:
        total = np.zeros(piece.size, out.dtype)
        bitmaps, scales = bitmaps_of([*quantised.values()])
        scales *= np.repeat(weights[[*quantised]], form.bits)[:, None]
        accumulate_block_signs(total, bitmaps, scales, piece.sizes)
        unrotate(total, form.seed, form.round_, first=piece.first_sign, out=total)
        if touched is not None:
            form.blocks.untouched_in(piece, touched).clear(total)
        out += total
    for i, values in _present(Coded.values, vectors, piece).items():
        out += float(weights[i]) * values


def dots(form: Form, vectors: Sequence[Coded], x: Floats) -> Doubles:
    """Return the inner product of each of m compressed updates with the dense vector x, shape (m,)."""
    products = dense_dots((vector.tails for vector in vectors), form.blocks.tails.gather(x).astype(np.float64))
    for piece in form.blocks.pieces:
        quantised = _present(Coded.quantised, vectors, piece)
        if quantised:
            products[[*quantised]] += _quantised_dots(form, piece, quantised.values(), x[piece.coordinates])
        exact = _present(Coded.values, vectors, piece)
        if exact:
            products[[*exact]] += dense_dots(exact.values(), x[piece.coordinates].astype(np.float64))
    return products


def gram(form: Form, vectors: Sequence[Coded], chosen: npt.NDArray[np.intp] | None = None) -> Doubles:
    """Return the Gram matrix of parsed `Arraywise` updates.

    ``chosen``, if given, indexes runs of 64 coordinates. Products of quantised arrays are then estimated from these runs alone.
    """
    products = _dense_gram([vector.tails for vector in vectors])
    for piece in form.blocks.pieces:
        quantised = _present(Coded.quantised, vectors, piece)
        exact = _present(Coded.values, vectors, piece)
        if quantised:
            products[np.ix_([*quantised], [*quantised])] += _quantised_gram(form, piece, quantised.values(), chosen)
            for i, values in exact.items():
                products[i, [*quantised]] += 2 * _quantised_dots(form, piece, quantised.values(), values)  # for both triangles
        if exact:
            products[np.ix_([*exact], [*exact])] += _dense_gram([*exact.values()])
    return (products + products.T) / 2


def _present(part: Callable[[Coded, Piece], T | None], vectors: Sequence[Coded], piece: Piece) -> dict[int, T]:
    """Return, by index, the quantised or the exact ``part`` of a piece, for the vectors that have it."""
    contents = {i: part(vector, piece) for i, vector in enumerate(vectors)}
    return {i: content for i, content in contents.items() if content is not None}


def _quantised_dots(form: Form, piece: Piece, vectors: Iterable[tuple[Planes, Doubles]], x: Floats) -> Doubles:
    bitmaps, scales = bitmaps_of([*vectors])
    rotated = np.asarray(form.rotate(x.astype(np.float64), piece), np.float64)
    products = scales * sign_dots(bitmaps, rotated, piece.sizes)  # (m bits, blocks)
    m = len(bitmaps) // form.bits
    return np.asarray(products.reshape(m, -1).sum(axis=1))


def _quantised_gram(
    form: Form, piece: Piece, vectors: Iterable[tuple[Planes, Doubles]], chosen: npt.NDArray[np.intp] | None
) -> Doubles | float:
    runs = None
    if chosen is not None:
        runs = chosen - piece.coordinates.start // WORD
        runs = runs[(runs >= 0) & (runs < piece.size // WORD)]
        if not runs.size:
            return 0.0
    bitmaps, scales = bitmaps_of([*vectors])
    b = form.bits
    pairs = sign_products(Signs(scales, piece.sizes, bitmaps), runs)  # (m b, m b)
    factor = scale_of(int(form.blocks.edges[-1]), chosen) / scale_of(piece.size, runs)
    return factor * sum(pairs[j::b, k::b] for j in range(b) for k in range(b))


def _dense_gram(rows: Sequence[Floats]) -> Doubles:
    products = np.zeros((len(rows), len(rows)))
    for start in range(0, rows[0].size, _COLUMNS):
        columns = np.array([row[start : start + _COLUMNS] for row in rows], np.float64)
        products += columns @ columns.T
    return products

"""Inner products of all pairs of packed signs, straight from the bits: the same bits on every processor.

Of two vectors over {-1, 1}, the product over B coordinates is B less twice the number of bits that differ. Of two over
{-1, 0, 1}, it is the number of places where neither is zero, less twice the number of those where the signs differ. These are
whole numbers.

*The order.* Coordinates are cut into `pieces`. The number of a piece is multiplied by the scale of the one vector, then by that
of the other, and pieces are added one after the other. Where a vector has one scale, whole numbers are added, and the scales
come last.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.bits import bitmap_rows, words_at
from flwr_robustcomp.compressors.columns import Signs
from flwr_robustcomp.compressors.pieces import PIECE, Pieces, alike, words_of
from flwr_robustcomp.compressors.products import RUN, scale_of

__all__ = ["sign_products"]

_TILE = 3
"""Vectors that the kernel compares with as many others at a time."""

_ROOM = 4 * PIECE // 64
"""Words of each vector that the kernel lays side by side."""

_WORDS = 512
"""Words of each vector that numpy compares at a time: 0.8 MB for 200 vectors."""

Floats = npt.NDArray[np.float64]


def sign_products(signs: Signs, chosen: npt.NDArray[np.intp] | None = None, *, rows: int | None = None) -> Floats:
    """Return the inner products of m vectors, shape (m, m), float64, symmetric.

    Parameters
    ----------
    signs : Signs
        The vectors.
    chosen : numpy.ndarray of int, optional
        Estimate them from these runs of `products.RUN` coordinates.
    rows : int, optional
        Compute only the products with the first so many vectors; the rest of the matrix is not to be used.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.compressors.columns import Signs
    >>> from flwr_robustcomp.compressors.sign_pairs import sign_products
    >>> sign_products(Signs(np.array([[1.0], [2.0]]), [3], [bytes([0b111]), bytes([0b110])])).tolist()
    [[3.0, 2.0], [2.0, 12.0]]
    """
    if chosen is not None:
        return sign_products(_at_runs(signs, chosen), rows=rows) * scale_of(sum(signs.sizes), chosen)
    m, n = signs.scales.shape
    products = np.zeros((m, m))
    scales = np.ascontiguousarray(signs.scales.T) if n > 1 else np.ones((1, m))  # (n, m)
    _add(products, signs, scales, Pieces.of(signs.sizes), m if rows is None else rows)
    if n == 1:
        products *= signs.scales
        products *= signs.scales[:, 0]
    return np.asarray(np.triu(products) + np.triu(products, 1).T)


def _at_runs(signs: Signs, chosen: npt.NDArray[np.intp]) -> Signs:
    """Return signs at some coordinates only: the chosen runs of `RUN`, end to end, in ascending order."""
    d, begins, runs = sum(signs.sizes), np.cumsum([0, *signs.sizes[:-1]]), np.sort(chosen)
    edges = np.union1d(runs * RUN, begins[np.isin(begins // RUN, runs)])  # where parts of blocks begin that are seen
    stops = np.minimum(np.append(edges[1:], d), (edges // RUN + 1) * RUN)
    blocks = np.searchsorted(begins, edges, side="right") - 1
    first = np.flatnonzero(np.diff(blocks, prepend=-1))
    plus, minus = (None if side is None else [words_at(body, runs) for body in side] for side in (signs.plus, signs.minus))
    return Signs(signs.scales[:, blocks[first]], np.add.reduceat(stops - edges, first).tolist(), plus or [], minus)


def _add(products: Floats, signs: Signs, scales: Floats, pieces: Pieces, wanted: int) -> None:
    """Add the first rows of the products over all pieces, on the diagonal and above it; what is below is not to be used."""
    add = kernels.kernel("multiply_signs")
    if add is None:
        _add_with_numpy(products, signs, scales, pieces, wanted)
        return
    m, place = len(products), kernels.address
    bodies = kernels.addresses(signs.plus), None if signs.minus is None else kernels.addresses(signs.minus)
    tables = [place(array) for array in (scales, pieces.starts, pieces.blocks)]
    rows = -(-m // _TILE)

    def work(first: int, last: int) -> None:
        room = torch.empty(rows * _TILE * _ROOM, dtype=torch.int64).numpy()  # torch aligns it to a cache line
        add(place(products), first, last, *bodies, m, *tables, len(pieces), place(room), _ROOM)

    tiles = sum(rows - row for row in range(-(-wanted // _TILE)))
    kernels.in_parts(work, tiles, steps=m * m // 2 * (sum(signs.sizes) // 64), unit=1)


def _add_with_numpy(products: Floats, signs: Signs, scales: Floats, pieces: Pieces, wanted: int) -> None:
    """Do the same with numpy."""
    rows, below = bitmap_rows(signs.plus), None if signs.minus is None else bitmap_rows(signs.minus)
    one_scale = len(scales) == 1  # then whole numbers are added, in any order
    for first, count, start, size in alike(signs.sizes if one_scale else np.diff(pieces.starts).tolist(), _WORDS):
        weights = scales[[0] if one_scale else pieces.blocks[first : first + count]].T  # (m, count)
        some = words_of(rows, start, size, count)  # (m, count, words)
        if below is not None:
            negative = words_of(below, start, size, count)
            some |= negative
        for i in range(wanted):
            if below is None:
                agree = size - 2.0 * _counts(some[i:] ^ some[i])
            else:
                both = some[i:] & some[i]
                agree = _counts(both) - 2.0 * _counts(both & (negative[i:] ^ negative[i]))
            for term in (agree * weights[i] * weights[i:]).T:
                products[i, i:] += term


def _counts(words: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
    """Return how many bits are set in blocks of at most `_WORDS` words, shape (k, count)."""
    k, count, n = words.shape
    counts = np.bitwise_count(words)
    sums = counts.reshape(k, n).sum(axis=1, dtype=np.uint16)[:, None] if count == 1 else counts.sum(axis=2, dtype=np.uint16)
    return np.asarray(sums)

"""`Stack`, the parsed `Arraywise` payloads of a round as tables, which kernels read without a Python call per update."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.coding.bits import bitmap_rows
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.ops.clipping import PackedBlocks
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK, unrotate
from flwr_robustcomp.compressors.ops.norms import wide_squares
from flwr_robustcomp.kernels.library import Pinned
from flwr_robustcomp.randomness import signs_seed

__all__ = ["Products", "Quantised", "Stack", "Unpacker", "Witnesses"]

_ENTRIES = 1 << 18
"""Inner products that need decoding take about so many entries at a time."""

_GAIN = 64.0
"""The root of `MAX_BLOCK`. A full block's levels, rotated back, are integers over this."""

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
    bitmaps : Pinned
        The k b planes, by vector and then by bit.
    scales : numpy.ndarray, shape (k, blocks)
        The factor on each block's levels.
    sizes : tuple of int
        The blocks' sizes.
    """

    rows: Integers
    bitmaps: Pinned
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


class Stack:
    """The parsed payloads of m updates, to be read one piece of an array at a time."""

    def __init__(self, form: Form, vectors: Sequence[Coded]) -> None:
        self.form = form
        self.vectors = vectors
        self.scales = np.array([vector.scales for vector in vectors])  # (m, blocks)
        self._offsets = form.blocks.piece_offsets(np.array([vector.sent for vector in vectors]))  # (m, pieces + 1)
        firsts = np.array([vector.address for vector in vectors], np.uintp)
        plane_bytes = 8 * self._offsets[:, -1:]
        self._addresses = firsts[:, None] + (plane_bytes * np.arange(form.bits)).astype(np.uintp)  # (m, bits)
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
        addresses = self._addresses[rows] + (8 * starts[rows, None]).astype(np.uintp)
        size = piece.size // 8
        with_gaps = np.flatnonzero(words[rows] < piece.size // WORD)
        filled = np.zeros((with_gaps.size, self.form.bits, piece.size // WORD), np.uint64)
        if with_gaps.size:
            for planes, row in zip(filled, rows[with_gaps].tolist(), strict=True):
                self.vectors[row].copy_planes(planes, piece)
            places = kernels.address(filled) + size * np.arange(with_gaps.size * self.form.bits, dtype=np.uintp)
            addresses[with_gaps] = places.reshape(with_gaps.size, -1)
        bitmaps = Pinned(addresses.ravel(), size, owner=(self.vectors, filled))
        return Quantised(rows, bitmaps, self.scales[rows, piece.blocks], piece.sizes)


class Unpacker:
    """Decodes ranges of one piece for all vectors of a stack, each times its factor. Unquantised vectors give zeros."""

    def __init__(self, stack: Stack, piece: Piece, factors: Doubles, dtype: np.dtype[np.floating]) -> None:
        self._form = stack.form
        self._piece = piece
        self._seed = signs_seed(stack.form.seed, stack.form.round_)
        self._addresses = np.zeros((len(stack), stack.form.bits), np.uintp)
        self._scales = np.zeros((len(stack), len(piece.sizes)), dtype)
        self._quantised = stack.quantised(piece)
        if self._quantised is not None:
            rows = self._quantised.rows
            self._addresses[rows] = self._quantised.bitmaps.addresses.reshape(rows.size, -1)
            self._scales[rows] = factors[rows, None] * self._quantised.scales

    def write(self, out: Floats, start: int) -> None:
        """Decode n coordinates into ``out``, shape (m, n). ``start``, their offset in the piece, begins a full block."""
        self._write(out, self._addresses, self._scales, start)

    def _write(self, out: Floats, addresses: npt.NDArray[np.uintp], scales: Floats, start: int) -> None:
        form = self._form
        m, n = out.shape
        out[addresses[:, 0] == 0] = 0
        kernel = kernels.kernel(f"unpack_planes_f{8 * out.itemsize}")
        if kernel is not None:
            pointers = map(kernels.address, (out, addresses, scales))
            kernel(*pointers, m, form.bits, scales.shape[1], start, n, self._piece.first_sign, self._seed)
            return
        for i in np.flatnonzero(addresses[:, 0]).tolist():
            bitmaps = Pinned(addresses[i] + start // 8, n // 8, self._quantised)
            planes = np.unpackbits(bitmap_rows(bitmaps), axis=1, bitorder="little")
            out[i] = sum(plane << k + 1 for k, plane in enumerate(planes))
            out[i] -= 2**form.bits - 1
            block_scales = scales[i, start // MAX_BLOCK :]
            unrotate(out[i], form.seed, form.round_, first=self._piece.first_sign + start, factors=block_scales, out=out[i])

    def products(self, witnesses: Witnesses, start: int) -> Products:
        """Return the products of what `write` would decode with witnesses, which are rounded for a full block."""
        if witnesses.values.shape[1] != MAX_BLOCK or self._form.bits > PackedBlocks.MOST_BITS:
            return self._decoded_products(witnesses, self._scales, start)
        integers, units = witnesses.rounded
        dots, squares = self._integer_products(integers, start)
        scales = self._scales[:, start // MAX_BLOCK].astype(np.float64) / _GAIN
        return Products(dots[:, : units.size] * np.outer(scales, units), squares * scales**2)

    def _integer_products(self, integers: npt.NDArray[np.int16], start: int) -> Products:
        """Return the exact products of a full block's levels, rotated back and times `_GAIN`, with rounded witnesses."""
        kernel = kernels.kernel("dot_planes")
        if kernel is None:
            return self._decoded_products(Witnesses(integers.astype(np.float64)), np.full(self._scales.shape, _GAIN), start)
        m = len(self._addresses)
        dots = np.empty((m, len(integers)), np.int32)
        squares = np.empty(m, np.int32)
        pointers = [kernels.address(array) for array in (dots, squares, self._addresses, integers)]
        kernel(*pointers, m, len(integers), self._form.bits, start, self._piece.first_sign, self._seed)
        return Products(dots.astype(np.float64), squares.astype(np.float64))

    def _decoded_products(self, witnesses: Witnesses, scales: Floats, start: int) -> Products:
        w, n = witnesses.values.shape
        m = len(scales)
        products = Products(np.empty((m, w)), np.empty(m))
        step = max(1, _ENTRIES // n)
        buffer = np.empty((step, n), scales.dtype)
        for first in range(0, m, step):
            batch = slice(first, first + step)
            rows = buffer[: len(scales[batch])]
            self._write(rows, self._addresses[batch], scales[batch], start)
            products.dots[batch], products.squares[batch] = witnesses.products(rows)
        return products

    def can_defer(self) -> bool:
        """Whether the kernel of `ClippedSum` can decode the full blocks."""
        return kernels.in_use() != kernels.NUMPY and self._form.bits <= PackedBlocks.MOST_BITS

    def deferred(self, room: Floats, start: int, touched: Mask) -> PackedBlocks:
        """Return the full blocks that `write` would decode, for `ClippedSum` to do it.

        Coordinates that are not ``touched``, shape (n,), become zeros.
        """
        return PackedBlocks(room, self._addresses, self._scales, touched, start, self._piece.first_sign, self._seed)

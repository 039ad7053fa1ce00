"""`Stack`, the parsed `Arraywise` payloads of a round as tables, which kernels read without a Python call per update."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.form import Coded, Form
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.coding.masks import Floats, Integers, Mask
from flwr_robustcomp.compressors.ops.clipping import PackedBlocks
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK, unrotate
from flwr_robustcomp.kernels.library import Pinned
from flwr_robustcomp.randomness import signs_seed

__all__ = ["Quantised", "Stack", "Unpacker"]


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
        self._offsets = np.array([vector.piece_offsets for vector in vectors])  # (m, pieces + 1)
        firsts = np.array([kernels.address(vector.planes) for vector in vectors], np.uintp)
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
        self._absent = np.flatnonzero(self._addresses[:, 0] == 0)

    def write(self, out: Floats, start: int) -> None:
        """Decode n coordinates into ``out``, shape (m, n). ``start``, their offset in the piece, begins a full block."""
        m, n = out.shape
        if self._absent.size:
            out[self._absent] = 0
        if self._quantised is None:
            return
        kernel = kernels.kernel(f"unpack_planes_f{8 * out.itemsize}")
        if kernel is None:
            self._write_with_numpy(out, self._quantised, start)
            return
        pointers = map(kernels.address, (out, self._addresses, self._scales))
        kernel(*pointers, m, self._form.bits, self._scales.shape[1], start, n, self._piece.first_sign, self._seed)

    def _write_with_numpy(self, out: Floats, quantised: Quantised, start: int) -> None:
        form = self._form
        bitmaps = quantised.bitmaps.sliced(start // 8, out.shape[1] // 8)
        for k, row in enumerate(quantised.rows.tolist()):
            planes = [np.frombuffer(bitmaps[k * form.bits + bit], np.uint8) for bit in range(form.bits)]
            out[row] = sum(np.unpackbits(plane, bitorder="little") << bit + 1 for bit, plane in enumerate(planes))
            out[row] -= 2**form.bits - 1
            scales = self._scales[row, start // MAX_BLOCK :]
            unrotate(out[row], form.seed, form.round_, first=self._piece.first_sign + start, factors=scales, out=out[row])

    def deferred(self, room: Floats, start: int, touched: Mask) -> PackedBlocks | None:
        """Return what `write` would decode, for `ClippedSum` to do it; None if its kernel cannot.

        Coordinates that are not ``touched``, shape (n,), become zeros.
        """
        if kernels.in_use() == kernels.NUMPY or room.shape[1] % MAX_BLOCK or self._form.bits > PackedBlocks.MOST_BITS:
            return None
        return PackedBlocks(room, self._addresses, self._scales, touched, start, self._piece.first_sign, self._seed)

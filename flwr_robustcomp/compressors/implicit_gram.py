"""Inner products of m compressed vectors with one dense vector, or with a weighted sum of themselves, in O(m d).

They are for decisions, not for the model: the dense side is rounded to 12 bits (`rounded_dots`).

For a report, the Gram matrix of a few large `Arraywise` vectors is estimated from a random sample of their quantised
coordinates. The rotation spreads a block's energy evenly, so a few words of a block stand for all of it. Each block gives words
in proportion to its mean share of the updates' energy, so a model with a few busy blocks is sampled as well as any.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import cast

import numpy as np
import torch

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.queries import Quantised, Stack, gram_of_pieces, quantised_gram
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats, Integers
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.ops.hadamard import unrotate
from flwr_robustcomp.compressors.ops.signs import accumulate_block_signs, sign_dots
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.kernels.library import Pinned, address, addresses, kernel

__all__ = ["ImplicitGram", "rough_dots", "rounded_dots"]

_LARGEST_WEIGHT = 1e30
"""A vector that needs a larger weight is left out of the sum, since its entries may be multiplied in float32."""


class ImplicitGram:
    """The inner products of m updates of the given ``norms``. ``parts`` has a compressor and m payloads for each span.

    With ``rng``, a `block` of large `Arraywise` payloads is estimated from a sample of their coordinates.
    """

    def __init__(
        self, parts: Sequence[tuple[Compressor, Sequence[Payload]]], norms: Doubles, rng: np.random.Generator | None = None
    ) -> None:
        self._rng = rng
        self._parts = parts
        self._norms = norms
        self._known: list[tuple[Doubles, Doubles]] = []

    @functools.cached_property
    def _spans(self) -> list[_Span]:
        return [_Span(q, payloads) for q, payloads in self._parts]

    def cross(self, weights: Doubles) -> Doubles:
        """Return each update's inner product with the weighted sum of the others. Answers are kept for later stages."""
        for asked, products in self._known:
            if np.allclose(asked, weights, rtol=1e-12, atol=0):
                return products
        scale = float(abs(weights * self._norms).max())
        if scale == 0:
            scale = 1.0
        scaled = np.where(abs(weights) <= _LARGEST_WEIGHT * scale, weights, 0.0) / scale
        with_all = sum(span.products(scaled) for span in self._spans)
        with_itself = scaled * self._norms * self._norms
        products = scale * (with_all - with_itself)
        self._known.append((weights, products))
        return np.asarray(products)

    def block(self, indices: Sequence[int]) -> Doubles:
        """Return the Gram matrix of some of the updates."""
        return np.asarray(sum(self._gram(q, [payloads[i] for i in indices]) for q, payloads in self._parts))

    def _gram(self, q: Compressor, payloads: Sequence[Payload]) -> Doubles:
        if self._rng is None or not _can_sample(q, payloads):
            return q.inner_products(payloads, None)
        codec = cast("Arraywise", q)
        return _estimated_gram(Stack(codec.form(payloads[0]), [*map(codec.coded, payloads)]), self._rng)


def _can_sample(q: Compressor, payloads: Sequence[Payload]) -> bool:
    """Whether these payloads are all of `Arraywise`, and so large that a sample saves time."""
    return type(q) is Arraywise and payloads[0].size >= _SAMPLED_FROM and all(map(q.is_own, payloads))


def rough_dots(q: Compressor, payloads: Sequence[Payload], x: torch.Tensor) -> Doubles:
    """Return ``q.dot(payloads, x)`` up to rounding, for an x of at most unit length."""
    return _Span(q, payloads).dots(x)


class _Span:
    """The payloads of a span. Those of `Arraywise` are sorted by piece once, and read without row masks, like its norms."""

    def __init__(self, q: Compressor, payloads: Sequence[Payload]) -> None:
        self._q = q
        self._size = payloads[0].size
        coded = {i: q.coded(p) for i, p in enumerate(payloads) if type(q) is Arraywise and q.is_own(p)}
        self._others = {i: payload for i, payload in enumerate(payloads) if i not in coded}
        self._coded = np.array(list(coded))
        self._tails = np.array([vector.tails for vector in coded.values()])
        self._form = None
        self._pieces = []
        if coded and isinstance(q, Arraywise):
            self._form = q.form(payloads[0])
            self._size = int(self._form.blocks.edges[-1])
            stack = Stack(self._form, [*coded.values()])
            self._pieces = [_Piece(stack, self._coded, piece) for piece in self._form.blocks.pieces]

    def dots(self, x: torch.Tensor) -> Doubles:
        products = np.zeros(len(self._coded) + len(self._others))
        dense = as_numpy(x)
        if self._form:
            dense = self._form.folding.fold(dense)
            products[self._coded] = np.einsum("ij,j->i", self._tails, self._form.blocks.tails.gather(dense).astype(float))
        for piece in self._pieces:
            piece.add_dots(products, dense)
        if self._others:
            products[[*self._others]] = self._q.dot([*self._others.values()], x)
        return products

    def products(self, weights: Doubles) -> Doubles:
        total = np.zeros(self._size)
        products = np.zeros(len(weights))
        counted = [i for i in self._others if weights[i]]
        if counted:
            self._q.accumulate(torch.from_numpy(total), [self._others[i] for i in counted], weights[counted].tolist())
        if self._form:
            tails = self._form.blocks.tails.gather(total) + np.einsum("i,ij->j", weights[self._coded], self._tails)
            products[self._coded] = np.einsum("ij,j->i", self._tails, tails)
            self._form.blocks.tails.scatter(total, tails)
        for piece in self._pieces:
            piece.add_products(products, total, weights, alone=not self._others)
        if self._others:
            products[[*self._others]] = self._q.dot([*self._others.values()], torch.from_numpy(total))
        return products


class _Piece:
    """A slice of one array, in the vectors that have quantised it and in those that send it exactly."""

    def __init__(self, stack: Stack, indices: Integers, piece: Piece) -> None:
        self._form = stack.form
        self._piece = piece
        self._exact = {int(indices[row]): values for row, values in stack.exact(piece).items()}
        quantised = stack.quantised(piece)
        self._signs = None if quantised is None else _Signs(quantised, indices)

    def add_dots(self, products: Doubles, x: Floats) -> None:
        """Add each vector's product with x in this slice."""
        part = x[self._piece.coordinates]
        if self._signs is not None:
            self._signs.add_dots(products, self._form.rotate(part.astype(np.float32, copy=False), self._piece))
        self._add_exact(products, part)

    def add_products(self, products: Doubles, total: Doubles, weights: Doubles, *, alone: bool) -> None:
        """Complete the weighted sum in this slice, and add each vector's product with it.

        ``total`` has the sum of the vectors in other forms, and receives the whole sum unless these vectors are ``alone``.
        """
        form = self._form
        piece = self._piece
        part = total[self._piece.coordinates]
        for i, values in self._exact.items():
            part += weights[i] * values
        if self._signs is not None:
            mixed = self._exact or not alone
            if mixed:
                rotated = form.rotate(part.astype(np.float32), piece)
            else:
                rotated = np.zeros(piece.size, np.float32)
            self._signs.add_products(products, rotated, weights)
            if mixed:
                part[:] = unrotate(rotated, form.seed, form.round_, first=piece.first_sign)
        self._add_exact(products, part)

    def _add_exact(self, products: Doubles, part: Floats) -> None:
        for i, values in self._exact.items():
            products[i] += np.einsum("j,j", values, part, dtype=float)


class _Signs:
    """Quantised blocks in their rotated basis. ``indices`` are the places of their stack's vectors among all updates."""

    def __init__(self, quantised: Quantised, indices: Integers) -> None:
        self._quantised = quantised
        self._owners = np.repeat(indices[quantised.rows], quantised.bits)

    def add_products(self, products: Doubles, rotated: Floats, weights: Doubles) -> None:
        """Add the vectors' weighted sum to ``rotated``, and each vector's product with the result to ``products``."""
        quantised = self._quantised
        scales = quantised.plane_scales() * weights[self._owners, None]
        accumulate_block_signs(rotated, quantised.bitmaps, scales, quantised.sizes)
        self.add_dots(products, rotated)

    def add_dots(self, products: Doubles, rotated: Floats) -> None:
        """Add each vector's product with a rotated vector."""
        quantised = self._quantised
        dots = rounded_dots(quantised.bitmaps, rotated, np.array(quantised.sizes, np.int64))
        products += np.bincount(self._owners, (quantised.plane_scales() * dots).sum(axis=1), len(products))


def rounded_dots(bitmaps: Sequence[bytes], x: Floats, sizes: Integers) -> Doubles:
    """Return `sign_dots` for x rounded to 12 bits in each block, which is several times as fast.

    A rotated block has no outliers, so a cosine changes by about 0.001 / sqrt(d): a thousandth of what chance does.
    """
    peaks = np.maximum.reduceat(abs(x), np.cumsum(sizes) - sizes)
    units = np.maximum(peaks / 2047, np.finfo(x.dtype).tiny)
    rounded = np.rint(x / np.repeat(units, sizes)).astype(np.int16)
    dot = kernel("dot_signs_short")
    if dot is None:
        return np.asarray(sign_dots(bitmaps, rounded.astype(float), sizes.tolist()) * units)
    dots = np.empty((len(bitmaps), sizes.size), np.int32)
    dot(address(dots), addresses(bitmaps), len(bitmaps), address(rounded), address(sizes), sizes.size)
    return np.asarray(dots * units.astype(float))


# -- the Gram matrix of a sample -----------------------------------------------------------------------------------------------

_WORDS = 1024
"""The size of a sample in 64-bit words, apart from rounding up in each block. It gives a cosine to about 0.004."""

_SAMPLED_FROM = 4 * _WORDS * WORD
"""A sample saves time in a vector of at least so many coordinates."""

_WORD_BYTES = np.dtype("V8")
"""A word that needs no alignment. NumPy would copy a payload's unaligned integers before it takes any."""


def _estimated_gram(stack: Stack, rng: np.random.Generator) -> Doubles:
    """Return the Gram matrix, with a sample in the place of the arrays that no vector sends exactly."""
    blocks = stack.form.blocks
    exact_pieces = [piece for piece in blocks.pieces if stack.exact(piece)]
    products = gram_of_pieces(stack, exact_pieces)
    numbers = np.flatnonzero(~np.isin(blocks.arrays, [piece.array for piece in exact_pieces]))
    if not numbers.size:
        return products
    estimates = quantised_gram(_sample(stack, numbers, rng))
    return products + (estimates + estimates.T) / 2


def _sample(stack: Stack, numbers: Integers, rng: np.random.Generator) -> Quantised:
    """Draw words of each of the blocks with these numbers, and scale them so that inner products are unbiased."""
    blocks = stack.form.blocks
    scales = stack.scales[:, numbers]  # (m, blocks)
    words = blocks.words[numbers]
    energies = np.square(scales) * words
    totals = energies.sum(axis=1, keepdims=True)
    shares = (energies / np.where(totals > 0, totals, 1)).mean(axis=0)
    counts = np.ceil(_WORDS * shares).astype(np.int64).clip(1, words)

    # Consecutive words share a cache line. They begin at a random one, and go on around the block's end.
    owners = np.repeat(numbers, counts)
    steps = np.arange(owners.size) - np.repeat(np.cumsum(counts) - counts, counts)
    within = (np.repeat(rng.integers(words), counts) + steps) % blocks.words[owners]
    planes = np.zeros((len(stack), stack.form.bits, owners.size), _WORD_BYTES)
    for sampled, vector in zip(planes, stack.vectors, strict=True):
        if vector.planes.size:  # a block that it lacks gets any words, since its scale is zero
            places = blocks.word_offsets(vector.sent)[owners] + within
            vector.planes.view(_WORD_BYTES).take(places, axis=1, out=sampled, mode="clip")
    bitmaps = Pinned.of_rows(planes.reshape(-1, owners.size))
    sizes = tuple((WORD * counts).tolist())
    return Quantised(np.arange(len(stack)), bitmaps, scales * np.sqrt(words / counts), sizes)

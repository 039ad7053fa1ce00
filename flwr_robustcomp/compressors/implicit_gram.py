"""Inner products of m compressed vectors with one dense vector, or with a weighted sum of themselves, in O(m d).

They are for decisions, not for the model: the dense side is rounded to 12 bits (`rounded_dots`).

For a report, the Gram matrix of a few large `Arraywise` vectors is estimated from a random sample of their quantised
coordinates. The rotation spreads a block's energy evenly, so a few words of a block stand for all of it. Each block gives words
in proportion to its mean share of the updates' energy, so a model with a few busy blocks is sampled as well as any.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
import torch

from flwr_robustcomp.compressors.arraywise import Arraywise
from flwr_robustcomp.compressors.arraywise.blocks import WORD, Piece
from flwr_robustcomp.compressors.arraywise.queries import Quantised, Stack, gram_of_pieces, quantised_gram
from flwr_robustcomp.compressors.base import Compressor
from flwr_robustcomp.compressors.coding.masks import Doubles, Floats, Integers
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.payload import Payload
from flwr_robustcomp.ops.bitmaps import Bitmaps
from flwr_robustcomp.ops.hadamard import unrotate
from flwr_robustcomp.ops.signs import rounded_dots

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
    def _spans(self) -> list[_Payloads | _Planes]:
        return [_span(q, payloads) for q, payloads in self._parts]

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
        if self._rng is not None and type(q) is Arraywise and payloads[0].size >= _SAMPLED_FROM:
            return _estimated_gram(q.stack(payloads), self._rng)
        return q.inner_products(payloads, None)


def rough_dots(q: Compressor, payloads: Sequence[Payload], x: torch.Tensor) -> Doubles:
    """Return ``q.dot(payloads, x)`` up to rounding, for an x of at most unit length."""
    return _span(q, payloads).dots(x)


def _span(q: Compressor, payloads: Sequence[Payload]) -> _Payloads | _Planes:
    return _Planes(q.stack(payloads)) if type(q) is Arraywise else _Payloads(q, payloads)


class _Payloads:
    """The payloads of a span, which their compressor multiplies."""

    def __init__(self, q: Compressor, payloads: Sequence[Payload]) -> None:
        self._q = q
        self._payloads = payloads

    def dots(self, x: torch.Tensor) -> Doubles:
        """Return each vector's product with x."""
        return self._q.dot(self._payloads, x)

    def products(self, weights: Doubles) -> Doubles:
        """Return each vector's product with the weighted sum of all."""
        total = torch.from_numpy(np.zeros(self._payloads[0].size))
        counted = np.flatnonzero(weights).tolist()
        if counted:
            self._q.accumulate(total, [self._payloads[i] for i in counted], weights[counted].tolist())
        return self.dots(total)


class _Planes:
    """Like `_Payloads`, for `Arraywise`. They are sorted by piece once, and read without row masks, like their norms."""

    def __init__(self, stack: Stack) -> None:
        self._form = stack.form
        self._tails = stack.tails
        self._pieces = [_Piece(stack, piece) for piece in stack.form.blocks.pieces]

    def dots(self, x: torch.Tensor) -> Doubles:
        folded = self._form.folding.fold(as_numpy(x))
        products = np.einsum("ij,j->i", self._tails, self._form.blocks.tails.gather(folded).astype(float))
        for piece in self._pieces:
            piece.add_dots(products, folded)
        return np.asarray(products)

    def products(self, weights: Doubles) -> Doubles:
        products = np.einsum("ij,j->i", self._tails, np.einsum("i,ij->j", weights, self._tails))
        for piece in self._pieces:
            piece.add_products(products, weights)
        return np.asarray(products)


class _Piece:
    """A slice of one array, in the vectors that have quantised it and in those that send it exactly."""

    def __init__(self, stack: Stack, piece: Piece) -> None:
        self._form = stack.form
        self._piece = piece
        self._exact = stack.exact(piece)
        self._quantised = stack.quantised(piece)

    def add_dots(self, products: Doubles, x: Floats) -> None:
        """Add each vector's product with x in this slice."""
        part = x[self._piece.coordinates]
        if self._quantised is not None:
            _add_rounded_dots(products, self._quantised, self._form.rotate(part.astype(np.float32, copy=False), self._piece))
        self._add_exact(products, part)

    def add_products(self, products: Doubles, weights: Doubles) -> None:
        """Add each vector's product with the weighted sum in this slice."""
        form = self._form
        piece = self._piece
        total = np.zeros(piece.size if self._exact else 0)
        for i, values in self._exact.items():
            total += weights[i] * values
        if self._quantised is not None:
            rotated = form.rotate(total.astype(np.float32), piece) if self._exact else np.zeros(piece.size, np.float32)
            self._quantised.add_to(rotated, weights)
            _add_rounded_dots(products, self._quantised, rotated)
            if self._exact:
                total[:] = unrotate(rotated, form.seed, form.round_, first=piece.first_sign)
        self._add_exact(products, total)

    def _add_exact(self, products: Doubles, part: Floats) -> None:
        for i, values in self._exact.items():
            products[i] += np.einsum("j,j", values, part, dtype=float)


def _add_rounded_dots(products: Doubles, quantised: Quantised, rotated: Floats) -> None:
    """Add each quantised vector's product with a rotated vector."""
    dots = rounded_dots(quantised.bitmaps, rotated, np.array(quantised.sizes, np.int64))
    owners = np.repeat(quantised.rows, quantised.bits)
    products += np.bincount(owners, (quantised.plane_scales() * dots).sum(axis=1), len(products))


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
    bitmaps = Bitmaps([*planes.reshape(-1, owners.size).view(np.uint8)])
    sizes = tuple((WORD * counts).tolist())
    return Quantised(np.arange(len(stack)), bitmaps, scales * np.sqrt(words / counts), sizes)

"""A random sample of the quantised coordinates of m updates, from which a report estimates their inner products.

The rotation spreads a block's energy evenly over its coordinates, so a few words of a block stand for all of it. Each block
gives words in proportion to its mean share of the updates' energy, so a model with a few busy blocks is sampled as well as any.
"""

from __future__ import annotations

import numpy as np

from flwr_robustcomp.compressors.arraywise.blocks import WORD
from flwr_robustcomp.compressors.arraywise.planes import Doubles
from flwr_robustcomp.compressors.arraywise.queries import gram_of_pieces, quantised_gram
from flwr_robustcomp.compressors.arraywise.stack import Quantised, Stack
from flwr_robustcomp.compressors.coding.masks import Integers
from flwr_robustcomp.kernels.library import Pinned

__all__ = ["estimated_gram", "is_worth_sampling"]

_WORDS = 1024
"""The size of a sample in 64-bit words, apart from rounding up in each block. It gives a cosine to about 0.004."""

_WORD_BYTES = np.dtype("V8")
"""A word that needs no alignment. NumPy would copy a payload's unaligned integers before it takes any."""


def is_worth_sampling(size: int) -> bool:
    """Whether a vector of this size has at least four times the coordinates of a sample."""
    return size >= 4 * _WORDS * WORD


def estimated_gram(stack: Stack, rng: np.random.Generator) -> Doubles:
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

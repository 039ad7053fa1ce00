"""The coordinate-wise trimmed mean of scaled sign vectors, computed with bit-sliced counters instead of sorting.

At one coordinate, k vectors have the values s_i e_i, with signs e_i in {-1, 0, 1} and scales s_i >= 0. Number the vectors by
decreasing scale. If vector i is the r-th with a positive value, r - 1 values lie above it and k - r below. So with b values
trimmed from each end, it survives if b < r <= k - b. The same rule holds among the negatives. Zeros add nothing, and ties are
equal values, so their order does not affect the sum.

Each coordinate counts the positives and the negatives seen so far. These counters can saturate at b + 1, which suffices to test
r > b. To test r > k - b, write r = i - q, where q counts the non-positive vectors up to i. The test becomes q < i - (k - b),
which can hold only for the last b vectors, and compares q with at most b. The counters are bit-sliced: a word holds one binary
digit of 64 counters, so an increment takes one XOR per digit.

Once a coordinate has more than b positives and more than b negatives, all later values survive: r > b and q > b >= i - (k - b).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.ops.bitmaps import Bitmaps, blocks_in
from flwr_robustcomp.compressors.ops.namespace import (
    Floats,
    Integers,
)
from flwr_robustcomp.compressors.ops.signs import GROUP, alike, codes_of, subset_sums

_RANKED_WORDS = 1 << 11
"""How many 64-bit words of each vector's sign bits NumPy processes at once. A few hundred such chunks fit in a core's cache."""

Words = npt.NDArray[np.uint64]
_ALL = np.uint64(0xFFFF_FFFF_FFFF_FFFF)


def add_uncut(
    out: Floats,
    plus: Bitmaps,
    minus: Bitmaps | None,
    sizes: Sequence[int],
    order: Integers,
    weights: Floats,
    cut: int,
) -> tuple[Integers, Integers]:
    """Add the coordinate-wise trimmed sum of k sign vectors, given as NumPy's bitmaps ``plus`` and ``minus``, to ``out``.

    A vector consists of blocks of these ``sizes``, each with its own scale. In each, ``order`` ranks the vectors by
    scale and ``weights`` holds the sorted scales. ``cut`` values are trimmed from each end of every coordinate. Returns the
    counts of non-zero and of untrimmed entries, each shape (blocks, k).
    """
    above = plus.stacked()
    below = None if minus is None else minus.stacked()
    counts = np.zeros((2, *order.shape), np.int64)
    for block, count, start, size in alike(sizes, _RANKED_WORDS):
        blocks, block_order = slice(block, block + count), order[block : block + count].T  # (k, count)
        positive = _ranked(blocks_in(above, start, size, count), block_order)  # (k, count, words)
        negative = (
            _clear_beyond(~positive, size) if below is None else _ranked(blocks_in(below, start, size, count), block_order)
        )
        uncut = _uncut(positive, negative, cut, zeros=minus is not None)
        _add_scales(out[start : start + size * count].reshape(count, size), weights[blocks], *uncut)
        for tally, (up, down) in zip(counts, ((positive, negative), uncut), strict=True):
            ranked = np.bitwise_count(up | down).sum(axis=2, dtype=np.int64)
            in_order = np.empty_like(ranked)
            np.put_along_axis(in_order, block_order, ranked, axis=0)
            tally[blocks] += in_order.T
    return counts[0], counts[1]


def _ranked(packed: npt.NDArray[np.uint8], order: npt.NDArray[np.intp]) -> Words:
    """Reorder k vectors' sign bitmaps, shape (k, blocks, bytes). ``order``, shape (k, blocks), gives each block's ranking."""
    return np.asarray(np.take_along_axis(np.ascontiguousarray(packed).view(np.uint64), order[:, :, None], axis=0))


def _clear_beyond(words: Words, size: int) -> Words:
    """Zero all but the first ``size`` bits of the last axis in place, and return the words."""
    if size % 64:
        words[..., -1] &= np.uint64((1 << size % 64) - 1)
    return words


class _Counters:
    """One counter per coordinate, bit-sliced: each uint64 holds one binary digit of 64 counters.

    They stop at b + 1, where b values are trimmed from each end. The bitmap ``full`` marks the counters that have stopped.
    """

    def __init__(self, b: int, shape: tuple[int, ...]) -> None:
        self._first = (1 << (b + 1).bit_length()) - (b + 1)  # from here b + 1 steps overflow
        self._digits = [np.full(shape, _ALL * np.uint64(self._first >> k & 1)) for k in range((b + 1).bit_length())]
        self._carry, self._both = np.empty(shape, np.uint64), np.empty(shape, np.uint64)
        self.full = np.zeros(shape, np.uint64)

    def add(self, bits: Words) -> None:
        """Increment the counters whose bit is set in ``bits``."""
        self._carry[:] = bits
        for digit in self._digits:
            np.bitwise_and(digit, self._carry, out=self._both)
            digit ^= self._carry
            self._carry, self._both = self._both, self._carry
        self.full |= self._carry

    def below(self, count: int) -> Words:
        """Return a bitmap of the counters whose value is below ``count``, which must be below their saturation value."""
        wanted, less, equal = self._first + count, np.zeros_like(self.full), ~self.full
        for k in reversed(range(len(self._digits))):
            if wanted >> k & 1:
                less |= equal & ~self._digits[k]
                equal &= self._digits[k]
            else:
                equal &= ~self._digits[k]
        return less


def _uncut(positive: Words, negative: Words, cut: int, *, zeros: bool) -> tuple[Words, Words]:
    """Return bitmaps of the positive and negative entries left after trimming ``cut`` values from each end of a coordinate.

    The vectors must be sorted by decreasing scale. ``zeros`` says whether entries can be zero.
    """
    if not cut:
        return positive, negative
    k, shape = len(positive), positive.shape[1:]
    positives, negatives = _Counters(cut, shape), _Counters(cut, shape)
    # Without zeros, what is not positive is negative.
    not_positives, not_negatives = (_Counters(cut, shape), _Counters(cut, shape)) if zeros else (negatives, positives)
    kept = np.empty_like(positive), np.empty_like(negative)
    for i in range(k):
        positives.add(positive[i])
        negatives.add(negative[i])
        if zeros:
            not_positives.add(~positive[i])
            not_negatives.add(~negative[i])
        np.bitwise_and(positive[i], positives.full, out=kept[0][i])
        np.bitwise_and(negative[i], negatives.full, out=kept[1][i])
        if (late := i + 1 - (k - cut)) > 0:
            kept[0][i] &= ~not_positives.below(late)
            kept[1][i] &= ~not_negatives.below(late)
    return kept


def _add_scales(out: Floats, weights: Floats, positive: Words, negative: Words) -> None:
    """Add sum_i weights[:, i] (positive[i] - negative[i]) to ``out``, shape (blocks, size); both signs are given as bitmaps."""
    count, size = out.shape
    for first in range(0, len(positive), GROUP):
        sums = subset_sums(weights[:, first : first + GROUP])  # (count, 256)
        tables = np.arange(0, sums.size, sums.shape[1])[:, None]
        up, down = (
            sums.reshape(-1).take(codes_of(side[first : first + GROUP].view(np.uint8)).reshape(count, -1)[:, :size] + tables)
            for side in (positive, negative)
        )
        out += up - down

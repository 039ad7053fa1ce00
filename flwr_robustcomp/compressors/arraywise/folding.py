"""Folding, by which `Arraywise` goes below one bit: each row of a large array is cut into k strips, and these are added up.

With random signs s_j, the strips x_j of a row fold to B x = (s_1 x_1 + ... + s_k x_k) / sqrt(k). This is a count sketch, and
the rows of B are orthonormal. So B^T B projects onto a random *subspace* with 1/k of the dimensions, and k B^T B x is unbiased.

The signs are renewed by multiplying them with one Walsh function after the other. If k is a power of two, k successive
subspaces are then orthogonal, and fill the whole space. So the noise of whatever the nodes repeat cancels, and does not add up.

All nodes of a round share B. Their folded updates are then those of a smaller model, with the same rows, and with the norms and
inner products of the decoded updates. Signs do not change an order of magnitudes, so coordinates can be clipped there too.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY, WORD, blocks_of
from flwr_robustcomp.compressors.coding.masks import Floats, Integers
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.randomness import random_signs, signs_seed

__all__ = [
    "FEWEST_FOLDS",
    "FOLDED_VERSION",
    "LIFETIME",
    "MOST_FOLDS",
    "PACE",
    "Folding",
    "Subspace",
    "can_fold",
    "most_folds_of",
]

FOLDED_VERSION = 3
"""The format version of folded payloads."""

LIFETIME = 8
"""A sign lasts so many phases, and the signs take turns to be renewed. The kernel needs a power of two."""

PACE = LIFETIME // 2
"""The phases of a round, which thus renews half of the signs.

A sign that stays repeats its noise, where a new one cancels it. But only the signs that stay let the server compare two
rounds, for hindsight and to notice a step that overshoots.
"""

FEWEST_FOLDS = 3
"""The fewest of a fixed rate. Two folds would give one bit, for which one plane of the whole array is less noisy."""

MOST_FOLDS = 64

_FEWEST_ENTRIES = 2 * SMALL_ARRAY
"""A folded array keeps at least so many entries. Much of a smaller one would travel exactly, and take more bytes."""

_LEAST_CARRIED = 1 / 3
"""Of its squared norm, a vector keeps about half or more in the next round's subspace, unless the folds have changed."""

_SIGNS_AT_ONCE = 1 << 22

_FIRST_DRAW = 2**32
"""The signs are drawn as those of rounds from this one on, so they are independent of every rotation."""

Shapes = tuple[tuple[int, ...], ...]


class Subspace(NamedTuple):
    """The parameters that choose a subspace. The default is the whole space."""

    folds: int = 1  # the most strips of any row
    phase: int = 0  # each step of it renews one sign in `LIFETIME`
    unfolded: tuple[int, ...] = ()  # the ascending indices of the arrays that could fold, but travel exactly
    by_array: tuple[int, ...] = ()  # k, the strips of each array's rows


class _Rows(NamedTuple):
    """An array as a matrix, before and after folding. A vector is one row."""

    number: int
    width: int
    folded_width: int

    @classmethod
    def of(cls, shape: Sequence[int], folds: int) -> Self:
        number = shape[0] if len(shape) > 1 else 1
        width = math.prod(shape) // number
        return cls(number, width, math.ceil(width / folds))

    @property
    def strips(self) -> int:
        """The number of strips of a row."""
        return math.ceil(self.width / self.folded_width)

    def roots(self, dtype: np.dtype[np.floating]) -> Floats:
        """Return the root of the number of strips that reach each folded column. The last strip may be short."""
        strips, rest = divmod(self.width, self.folded_width)
        roots = np.full(self.folded_width, math.sqrt(strips), dtype)
        roots[:rest] = math.sqrt(strips + 1)
        return roots


def most_folds_of(shape: Sequence[int]) -> int:
    """Return the most folds that still save bytes in a non-empty array. A row keeps at least one entry."""
    most_by_size = max(1, math.prod(shape) // _FEWEST_ENTRIES)
    return min(most_by_size, _Rows.of(shape, 1).width, MOST_FOLDS)


def can_fold(shape: Sequence[int]) -> bool:
    """Whether a non-empty array is large enough to be folded."""
    return most_folds_of(shape) > 1


@dataclass(frozen=True)
class Folding:
    """The map B between a concatenation of arrays and its coordinates in a subspace. It copies the arrays that do not fold.

    An array's signs do not depend on its place, so the downlink, which packs each array by itself, finds the same subspace.
    """

    shapes: Shapes
    seed: int
    subspace: Subspace

    @functools.cached_property
    def _rows(self) -> dict[int, _Rows]:
        subspace = self.subspace
        if subspace.folds == 1:
            return {}
        matrices = [_Rows.of(shape, folds) for shape, folds in zip(self.shapes, subspace.by_array, strict=True)]
        return {i: rows for i, rows in enumerate(matrices) if rows.folded_width < rows.width and i not in subspace.unfolded}

    @property
    def arrays(self) -> Collection[int]:
        """The indices of the arrays that are folded."""
        return self._rows.keys()

    @functools.cached_property
    def folded_shapes(self) -> Shapes:
        """The shapes of all arrays after folding."""
        shapes = list(self.shapes)
        for array, rows in self._rows.items():
            shapes[array] = (rows.number, rows.folded_width)
        return tuple(shapes)

    @property
    def dimension(self) -> int:
        """The number of coordinates after folding."""
        return sum(map(math.prod, self.folded_shapes))

    @property
    def gains(self) -> npt.NDArray[np.float64]:
        """For each array, its size over its folded size. The squared norm of an unbiased update grows by this factor."""
        return np.asarray(np.diff(blocks_of(self.shapes).edges) / np.diff(blocks_of(self.folded_shapes).edges))

    def of_arrays(self, arrays: range) -> Folding:
        """Return the folding of some consecutive arrays, as if they were the whole model."""
        part = slice(arrays.start, arrays.stop)
        unfolded = tuple(array - arrays.start for array in self.subspace.unfolded if array in arrays)
        subspace = self.subspace._replace(unfolded=unfolded, by_array=self.subspace.by_array[part])
        return Folding(self.shapes[part], self.seed, subspace)

    def overlaps(self, earlier: Folding) -> npt.NDArray[np.float64]:
        """Return, for each array, the share of its folded coordinates that mean the same as in an earlier folding."""
        kept_signs = max(0.0, 1 - abs(self.subspace.phase - earlier.subspace.phase) / LIFETIME)
        shares = np.ones(len(self.shapes))
        for array in {*self.arrays, *earlier.arrays}:
            shares[array] = kept_signs if self._rows.get(array) == earlier._rows.get(array) else 0.0
        return shares

    def fold(self, x: Floats, unbiased: Collection[int] = ()) -> Floats:
        """Return B x, and k B x in the arrays at the indices ``unbiased``. It is x itself if no array folds."""
        if not self.arrays:
            return x
        y = np.zeros(self.dimension, x.dtype)
        with np.errstate(over="ignore", invalid="ignore"):
            for array, entries, folded in self._side_by_side(np.ascontiguousarray(x), y):
                rows = self._rows.get(array)
                if rows is None:
                    folded[:] = entries
                    continue
                self._add(entries, folded, rows, unfolds=False)
                matrix = folded.reshape(rows.number, -1)
                if array in unbiased:
                    matrix *= rows.roots(y.dtype)
                else:
                    matrix /= rows.roots(y.dtype)
        return y

    def unfold(self, y: Floats) -> Floats:
        """Return B^T y, with the same bits on every processor. It is y itself if no array folds."""
        if not self.arrays:
            return y
        x = np.zeros(blocks_of(self.shapes).edges[-1], y.dtype)
        self.add_unfolded(x, y)
        return x

    def add_unfolded(self, out: Floats, y: Floats) -> None:
        """Add B^T y to a contiguous vector of the same dtype."""
        for array, entries, folded in self._side_by_side(out, y):
            self.add_unfolded_array(entries, folded, array)

    @np.errstate(over="ignore", invalid="ignore")  # a strategy refuses a step that is not finite
    def add_unfolded_array(self, out: Floats, folded: Floats, array: int) -> None:
        """Like `add_unfolded`, for the array at this index alone."""
        rows = self._rows.get(array)
        if rows is None:
            out += folded
        else:
            self._add(out, folded.reshape(rows.number, -1) / rows.roots(out.dtype), rows, unfolds=True)

    def sources(self, array: int, places: Integers) -> tuple[Integers, Floats]:
        """For some ascending places in an array of B^T y, return the places in that array of y, and the factors on them."""
        rows = self._rows.get(array)
        if rows is None:
            return places, np.ones(1, np.float32)
        row, column = np.divmod(places, rows.width)
        strip, folded_column = np.divmod(column, rows.folded_width)
        factors = 1 / rows.roots(np.dtype(np.float32))[folded_column]
        for band in np.split(np.arange(len(places)), 1 + np.flatnonzero(np.diff(places) > MAX_BLOCK)):
            pattern = row[band]
            signs = self._signs(rows, range(pattern[0], pattern[-1] + 1))
            factors[band] *= signs[strip[band], pattern - pattern[0], folded_column[band]]
        return row * rows.folded_width + folded_column, factors

    def sketch(self, x: Floats) -> Floats:
        """Return k B^T B x, which is what a node would send for the update x, but for the quantisation."""
        return self.unfold(self.fold(x, unbiased=self.arrays))

    def fold_array(self, x: Floats, array: int) -> Floats:
        """Like `fold`, for the array at this index alone."""
        if array not in self.arrays:
            return x
        return self.of_arrays(range(array, array + 1)).fold(x)

    def carry(self, x: Floats, array: int, mean: Floats) -> Floats:
        """Fold an array of a vector of the last round's subspace, and stretch it by the share that it loses.

        An array whose folds have changed keeps little, and stretching that would sketch its noise a second time. It is
        replaced by its part along this round's folded ``mean``.
        """
        folded = self.fold_array(x, array)
        if folded is x or not (folded.any() and mean.any()):
            return folded
        kept = (array_norm(folded) / array_norm(x)) ** 2
        if kept > _LEAST_CARRIED:
            return folded / kept
        direction = mean / array_norm(mean)
        gain = x.size / folded.size
        return gain * float(np.einsum("i,i", folded, direction, dtype=np.float64)) * direction

    def _side_by_side(self, x: Floats, y: Floats) -> Iterator[tuple[int, Floats, Floats]]:
        """Yield the index of each array, and its entries in the whole vector x and in the folded vector y."""
        whole = np.split(x, blocks_of(self.shapes).edges[1:-1])
        folded = np.split(y, blocks_of(self.folded_shapes).edges[1:-1])
        return zip(range(len(self.shapes)), whole, folded, strict=True)

    def _draws(self, rows: _Rows) -> list[tuple[int, int]]:
        """For each turn, the number of its random signs, and a bit for each strip that flips them.

        A run of 64 folded columns has the turn (row + run) % `LIFETIME`. Each number of strips has random signs of its own,
        because `carry` needs the subspaces of different folds to be independent.
        """
        renewals = [(self.subspace.phase + turn) // LIFETIME for turn in range(LIFETIME)]
        return [(_FIRST_DRAW + rows.strips, _walsh_function(renewal % MOST_FOLDS)) for renewal in renewals]

    def _add(self, x: Floats, y: Floats, rows: _Rows, *, unfolds: bool) -> None:
        """Add the signed strips of an array x to y, from the first strip on; or else add y to each strip, with its signs."""
        matrix = x.reshape(rows.number, rows.width)
        folded = y.reshape(rows.number, rows.folded_width)
        kernel = kernels.kernel(f"add_folded_f{8 * x.itemsize}")
        if kernel is not None:
            draws = np.array([(signs_seed(self.seed, draw), flips) for draw, flips in self._draws(rows)], np.uint64)
            sides = (rows.number, rows.width, rows.folded_width)
            kernel(*map(kernels.address, (matrix, folded, draws)), LIFETIME, *sides, rows.number, unfolds)
            return
        starts = range(0, rows.width, rows.folded_width)
        rows_at_once = math.ceil(_SIGNS_AT_ONCE / (rows.width + WORD * rows.strips))
        for first in range(0, rows.number, rows_at_once):
            batch = slice(first, first + rows_at_once)
            patterns = range(rows.number)[batch]
            for start, signs in zip(starts, self._signs(rows, patterns), strict=True):
                strip = matrix[batch, start : start + rows.folded_width]
                reached = slice(strip.shape[1])
                if unfolds:
                    strip += signs[:, reached] * folded[batch, reached]
                else:
                    folded[batch, reached] += signs[:, reached] * strip

    def _signs(self, rows: _Rows, patterns: range) -> npt.NDArray[np.int8]:
        """Return the signs of some consecutive rows, shape (strips, patterns, folded columns padded to whole runs)."""
        strips = rows.strips
        runs = math.ceil(rows.folded_width / WORD)
        shape = (len(patterns), strips, runs, WORD)
        offset = patterns.start * strips * runs * WORD
        turns = np.add.outer(np.array(patterns), np.arange(runs)) % LIFETIME
        signs = np.empty(shape, np.int8)
        draws = self._draws(rows)
        for draw, flips in set(draws):
            drawn = random_signs(self.seed, draw, math.prod(shape), first=offset).reshape(shape)
            factors = np.array([-1 if flips >> strip & 1 else 1 for strip in range(strips)], np.int8)
            is_in_turn = np.array([each == (draw, flips) for each in draws])[turns]
            np.copyto(signs, drawn * factors[:, None, None], where=is_in_turn[:, None, :, None])
        return signs.reshape(len(patterns), strips, -1).swapaxes(0, 1)


@functools.cache
def _walsh_function(index: int) -> int:
    """Return a row of the Hadamard matrix of size `MOST_FOLDS`, with a set bit for each -1."""
    return sum(1 << strip for strip in range(MOST_FOLDS) if (index & strip).bit_count() % 2)

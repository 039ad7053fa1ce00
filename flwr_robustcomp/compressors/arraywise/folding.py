"""Folding, by which `Arraywise` goes below one bit: each row of a large array is cut into k strips, and these are added up.

With random signs s_j, the strips x_j of a row fold to B x = (s_1 x_1 + ... + s_k x_k) / sqrt(k). This is a count sketch, and
the rows of B are orthonormal. So B^T B projects onto a random *subspace* with 1/k of the dimensions, and k B^T B x is unbiased.

All nodes of a round share B. Their folded updates are then those of a smaller model, with the same rows, and with the norms and
inner products of the decoded updates. Signs do not change an order of magnitudes, so coordinates can be clipped there too.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise.blocks import WORD, blocks_of
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.randomness import random_signs, signs_seed

__all__ = ["FEWEST_FOLDS", "LIFETIME", "MOST_FOLDS", "Folding", "Subspace", "can_fold"]

LIFETIME = 8
"""A sign lasts so many rounds, and the signs take turns to be drawn anew. The kernel needs a power of two.

Consecutive rounds thus share 7/8 of their subspace. Hindsight, momentum, late replies and the downlink's error feedback all
carry a vector into the next round, and would keep only 1/k of it in an independent subspace.
"""

FEWEST_FOLDS = 3
"""Two folds would give one bit, for which one plane of the whole array is less noisy."""

MOST_FOLDS = 64

_FEWEST_ENTRIES = 16_384
"""A folded array keeps at least so many entries. A smaller one has too few unimportant directions to take the noise."""

_FEWEST_COLUMNS = 16
"""The same for a folded row."""

_TALL = 16
"""In an array with so many times more rows than columns, as for a vocabulary, all rows have the same signs.

A softmax over the rows ignores what they have in common, which is most of their update. With signs of its own, each row would
turn that into another error of its logit. Elsewhere the rows' errors add up, so independent ones do less harm.
"""

_FIRST_DRAW = 2**32
"""The signs are drawn as those of rounds from this one on, so they are independent of every rotation."""

Shapes = tuple[tuple[int, ...], ...]


class Subspace(NamedTuple):
    """The parameters that choose a subspace. The default is the whole space."""

    folds: int = 1  # k, the most strips of a row
    phase: int = 0  # each step of it draws one sign in `LIFETIME` anew
    unfolded: tuple[int, ...] = ()  # the ascending indices of the arrays that could fold, but do not


class _Rows(NamedTuple):
    """An array as a matrix, before and after folding. A vector is one row."""

    number: int
    width: int
    folded_width: int

    @classmethod
    def of(cls, shape: tuple[int, ...], folds: int) -> Self:
        number = shape[0] if len(shape) > 1 else 1
        width = math.prod(shape) // number
        folded_width = max(math.ceil(width / folds), math.ceil(_FEWEST_ENTRIES / number), _FEWEST_COLUMNS)
        if 2 * folded_width > width:
            folded_width = width
        return cls(number, width, folded_width)

    @property
    def patterns(self) -> int:
        """The number of rows that have signs of their own."""
        return 1 if self.number >= _TALL * self.width else self.number

    def roots(self, dtype: np.dtype[np.floating]) -> Floats:
        """Return the root of the number of strips that reach each folded column. The last strip may be short."""
        strips, rest = divmod(self.width, self.folded_width)
        roots = np.full(self.folded_width, math.sqrt(strips), dtype)
        roots[:rest] = math.sqrt(strips + 1)
        return roots


def can_fold(shape: tuple[int, ...]) -> bool:
    """Whether a non-empty array is large enough, and its rows are long enough, to be folded."""
    rows = _Rows.of(shape, MOST_FOLDS)
    return rows.folded_width < rows.width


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
        if self.subspace.folds == 1:
            return {}
        arrays = [array for array, shape in enumerate(self.shapes) if can_fold(shape) and array not in self.subspace.unfolded]
        return {array: _Rows.of(self.shapes[array], self.subspace.folds) for array in arrays}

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

    def overlaps(self, earlier: Folding) -> bool:
        """Whether most folded coordinates mean the same as in an earlier folding of these arrays."""
        if earlier.subspace._replace(phase=0) != self.subspace._replace(phase=0):
            return False
        return not self.arrays or 2 * abs(self.subspace.phase - earlier.subspace.phase) < LIFETIME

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

    def sketch(self, x: Floats) -> Floats:
        """Return k B^T B x, which is what a node would send for the update x, but for the quantisation."""
        return self.unfold(self.fold(x, unbiased=self.arrays))

    def carry(self, x: Floats) -> Floats:
        """Project a vector of the last round's subspace onto this one, and stretch it by what that loses in expectation."""
        if not self.arrays:
            return x
        kept = 1 - (1 - 1 / self.gains) / LIFETIME
        sizes = np.diff(blocks_of(self.folded_shapes).edges)
        return self.unfold(self.fold(x) / np.repeat(kept.astype(x.dtype), sizes))

    def _side_by_side(self, x: Floats, y: Floats) -> Iterator[tuple[int, Floats, Floats]]:
        """Yield the index of each array, and its entries in the whole vector x and in the folded vector y."""
        whole = np.split(x, blocks_of(self.shapes).edges[1:-1])
        folded = np.split(y, blocks_of(self.folded_shapes).edges[1:-1])
        return zip(range(len(self.shapes)), whole, folded, strict=True)

    @functools.cached_property
    def _draws(self) -> list[int]:
        """The draw of the signs of each turn. A run of 64 folded columns has the turn (row + run) % `LIFETIME`."""
        return [_FIRST_DRAW + (self.subspace.phase + turn) // LIFETIME for turn in range(LIFETIME)]

    def _add(self, x: Floats, y: Floats, rows: _Rows, *, unfolds: bool) -> None:
        """Add the signed strips of an array x to y, from the first strip on; or else add y to each strip, with its signs."""
        matrix = x.reshape(rows.number, rows.width)
        folded = y.reshape(rows.number, rows.folded_width)
        kernel = kernels.kernel(f"add_folded_f{8 * x.itemsize}")
        if kernel is not None:
            seeds = np.array([signs_seed(self.seed, draw) for draw in self._draws], np.uint64)
            kernel(*map(kernels.address, (matrix, folded, seeds)), LIFETIME, *rows, rows.patterns, unfolds)
            return
        for start, signs in zip(range(0, rows.width, rows.folded_width), self._signs(rows), strict=True):
            strip = matrix[:, start : start + rows.folded_width]
            reached = slice(strip.shape[1])
            if unfolds:
                strip += signs[:, reached] * folded[:, reached]
            else:
                folded[:, reached] += signs[:, reached] * strip

    def _signs(self, rows: _Rows) -> npt.NDArray[np.int8]:
        """Return an array's signs, shape (strips, patterns, folded columns padded to whole runs)."""
        strips = math.ceil(rows.width / rows.folded_width)
        runs = math.ceil(rows.folded_width / WORD)
        shape = (rows.patterns, strips, runs, WORD)
        first = self._draws[0]
        older, newer = (random_signs(self.seed, draw, math.prod(shape)).reshape(shape) for draw in (first, first + 1))
        turns = np.add.outer(np.arange(rows.patterns), np.arange(runs)) % LIFETIME
        is_renewed = np.array(self._draws)[turns] > first
        signs = np.where(is_renewed[:, None, :, None], newer, older)
        return signs.reshape(rows.patterns, strips, -1).swapaxes(0, 1)

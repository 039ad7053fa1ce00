"""The count sketch by which `Arraywise` goes below one bit, and the budget for its noise. The manual calls it *folding*.

Each row of a large array is cut into k strips, which are added up. So the buckets are fixed, and only the signs are random.

With random signs s_j, the strips x_j of a row fold to B x = (s_1 x_1 + ... + s_k x_k) / sqrt(k). The rows of B are
orthonormal. So B^T B projects onto a random *subspace* with 1/k of the dimensions, and k B^T B x is unbiased.

The signs are renewed by multiplying them with one Walsh function after the other. If k is a power of two, k successive
subspaces are then orthogonal, and fill the whole space. So the noise of whatever the nodes repeat cancels, and does not add up.

All nodes of a round share B. Their folded updates are then those of a smaller model, with the same rows, and with the norms and
inner products of the decoded updates. Signs do not change an order of magnitudes, so coordinates can be clipped there too.

Folding a step x of an array k times adds noise of variance (k - 1) x^2 to each weight, and training removes little of it. So
the noise of all rounds together must stay small beside the weights themselves. A pretrained layer takes steps that are tiny
beside its weights, and folds far. A new head is made of its own steps, and hardly folds.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY, blocks_of
from flwr_robustcomp.compressors.coding.masks import Floats, Integers
from flwr_robustcomp.ops.folding import StripSigns, Way, add_strips
from flwr_robustcomp.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.ops.norms import array_norm

# -- the sketch ----------------------------------------------------------------------------------------------------------------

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


_FIRST_DRAW = 2**32
"""The signs are drawn as those of rounds from this one on, so they are independent of every rotation."""

Shapes = tuple[tuple[int, ...], ...]
"""Shapes of the arrays that are concatenated in a payload."""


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

    @property
    def draw(self) -> int:
        """The number of the random signs. It differs by strips, since `carry` needs subspaces of other folds independent."""
        return _FIRST_DRAW + self.strips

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
                self._add(entries, folded, rows, Way.FOLD)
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
        x = np.empty(blocks_of(self.shapes).edges[-1], y.dtype)
        for array, entries, folded in self._side_by_side(x, y):
            self.write_unfolded_array(entries, folded, array)
        return x

    def add_unfolded(self, out: Floats, y: Floats) -> None:
        """Add B^T y to a contiguous vector of the same dtype."""
        for array, entries, folded in self._side_by_side(out, y):
            self.add_unfolded_array(entries, folded, array)

    def add_unfolded_array(self, out: Floats, folded: Floats, array: int) -> None:
        """Like `add_unfolded`, for the array at this index alone."""
        self._unfold_array(out, folded, array, Way.ADD_UNFOLDED)

    def write_unfolded_array(self, out: Floats, folded: Floats, array: int) -> None:
        """Like `add_unfolded_array` to zeros, which ``out`` need not hold."""
        self._unfold_array(out, folded, array, Way.WRITE_UNFOLDED)

    @np.errstate(over="ignore", invalid="ignore")  # a strategy refuses a step that is not finite
    def _unfold_array(self, out: Floats, folded: Floats, array: int, way: Way) -> None:
        rows = self._rows.get(array)
        if rows is None:
            np.add(out if way is Way.ADD_UNFOLDED else 0, folded, out=out)
        else:
            self._add(out, folded.reshape(rows.number, -1) / rows.roots(out.dtype), rows, way)

    def sources(self, array: int, places: Integers) -> tuple[Integers, Floats]:
        """For some ascending places in an array of B^T y, return the places in that array of y, and the factors on them."""
        rows = self._rows.get(array)
        if rows is None:
            return places, np.ones(1, np.float32)
        row, column = np.divmod(places, rows.width)
        strip, folded_column = np.divmod(column, rows.folded_width)
        factors = 1 / rows.roots(np.dtype(np.float32))[folded_column]
        for band in np.split(np.arange(len(places)), 1 + np.flatnonzero(np.diff(places) > MAX_BLOCK)):
            band_rows = row[band]
            signs = self._signs(rows).of_rows(range(band_rows[0], band_rows[-1] + 1), rows.width, rows.folded_width)
            factors[band] *= signs[strip[band], band_rows - band_rows[0], folded_column[band]]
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
        whole = pairwise(blocks_of(self.shapes).edges.tolist())
        folded = pairwise(blocks_of(self.folded_shapes).edges.tolist())
        return ((array, x[slice(*in_x)], y[slice(*in_y)]) for array, (in_x, in_y) in enumerate(zip(whole, folded, strict=True)))

    def _signs(self, rows: _Rows) -> StripSigns:
        renewals = [(self.subspace.phase + turn) // LIFETIME for turn in range(LIFETIME)]
        return StripSigns(self.seed, rows.draw, [_walsh_function(renewal % MOST_FOLDS) for renewal in renewals])

    def _add(self, x: Floats, y: Floats, rows: _Rows, way: Way) -> None:
        """Fold an array x into y, or unfold y into x."""
        add_strips(x.reshape(rows.number, rows.width), y.reshape(rows.number, rows.folded_width), self._signs(rows), way)


@functools.cache
def _walsh_function(index: int) -> int:
    """Return a row of the Hadamard matrix of size `MOST_FOLDS`, with a set bit for each -1."""
    return sum(1 << strip for strip in range(MOST_FOLDS) if (index & strip).bit_count() % 2)


# -- how far an array may be folded --------------------------------------------------------------------------------------------

_NOISE = 0.4
"""The budgets of all rounds add up to this share of the weights' spread. A step that grows can exceed its round's."""

_HEAD_START = 4
"""After round t, the share sqrt((1 + h) / (t + h)) of that variance is left, where h is this number.

So the server need not know how many rounds will come, and a run that is extended has the curve of one that was planned longer.
"""

_REPEATED_NOISE = 0.05
"""The same limit for k times the part of a step that repeats the last one.

Its noise builds up to about that size before later signs cancel it. The limit is far lower, because heads and vocabularies
move steadily, and lose quality at far less noise than hidden layers. Twice this limit costs DistilGPT2 another 2.5 % of its
fall in loss.
"""

_SLACK = 1.5
"""Folds fall only once they are so many times too high, so that chance does not move them back and forth."""

_SAMPLE = np.arange(2048, dtype=np.int64) * 2_654_435_761
"""The sampled indices, modulo an array's size. The stride is prime, so that they do not align with the rows."""

_DECILE_RANGE = 2.563
"""The distance from the first to the last decile of a standard normal distribution."""


@functools.lru_cache(maxsize=256)
def sampled_places(size: int) -> Integers:
    """Return the flat indices of the weights that stand for an array. Do not write to them."""
    return _SAMPLE % size


def spread_of_weights(weights: Floats) -> float:
    """Estimate the weights' standard deviation from their deciles. A common offset or a huge row is no room for noise."""
    low, high = np.quantile(np.nan_to_num(weights, posinf=0, neginf=0), [0.1, 0.9])
    return float(high - low) / _DECILE_RANGE


def affordable_folds(weight_spread: float, step: float, repeated: float, round_: int) -> float:
    """Return the most folds within the budget of a round from the second on.

    ``step`` is the root mean square by which the weights move, and ``repeated`` that of the part that repeats. Nothing is
    known of an array that has not moved, so it does not fold.
    """
    if not step > 0:
        return 1.0
    room = _NOISE * weight_spread / step
    folds = 1 + room * room * (_share_left(round_ - 1) - _share_left(round_))
    if repeated > 0:
        folds = min(folds, _REPEATED_NOISE * weight_spread / repeated)
    return max(1.0, folds)


def _share_left(round_: int) -> float:
    return math.sqrt((1 + _HEAD_START) / (round_ + _HEAD_START))


def next_folds(folds: int, affordable: float, most: int, *, tested: bool) -> int:
    """Return an array's next folds, given its last ones. They are a power of two, or ``most``.

    Rounds with other folds cannot be compared. So folds rise further only after a second round has ``tested`` them.
    """
    if affordable >= most:
        level = most
    else:
        level = 1 << int(math.log2(affordable))
    if level > folds and (tested or folds == 1):
        return level
    if folds > _SLACK * affordable:
        return level
    return folds

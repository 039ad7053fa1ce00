"""Count sketches: with fixed buckets, which fold the rows of a matrix, and with hashed ones."""

from __future__ import annotations

import enum
import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import require
from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.namespace import Array, to_device
from flwr_robustcomp.randomness import hashed_places, random_signs

_RUN = 64
"""So many folded columns share a word of random signs, and their flips."""

_SIGNS_AT_ONCE = 1 << 22


class Way(enum.IntEnum):
    """What `add_strips` does. The numbers are those of kernels/rotation.c."""

    FOLD = 0  # add the signed strips of a matrix to the folded one, from the first strip on
    ADD_UNFOLDED = 1  # add the folded matrix to each strip, with its signs
    WRITE_UNFOLDED = 2  # the same, as if the matrix held zeros


class StripSigns(NamedTuple):
    """The random signs of a matrix's strips.

    They are `randomness.random_signs` of ``seed`` and ``draw``. ``flips`` has a bit for each strip whose signs are flipped, for
    each of a power of two of turns. A run of 64 folded columns has the turn (row + run) modulo their number.
    """

    seed: int
    draw: int
    flips: Sequence[int]

    def of_rows(self, rows: range, width: int, folded_width: int) -> npt.NDArray[np.int8]:
        """Return the signs of some consecutive rows, shape (strips, rows, folded columns padded to whole runs)."""
        strips = math.ceil(width / folded_width)
        runs = math.ceil(folded_width / _RUN)
        shape = (len(rows), strips, runs, _RUN)
        offset = rows.start * strips * runs * _RUN
        turns = np.add.outer(np.array(rows), np.arange(runs)) % len(self.flips)
        signs = np.empty(shape, np.int8)
        drawn = random_signs(self.seed, self.draw, math.prod(shape), first=offset).reshape(shape)
        for flips in set(self.flips):
            factors = np.array([-1 if flips >> strip & 1 else 1 for strip in range(strips)], np.int8)
            is_in_turn = np.array([each == flips for each in self.flips])[turns]
            np.copyto(signs, drawn * factors[:, None, None], where=is_in_turn[:, None, :, None])
        return signs.reshape(len(rows), strips, -1).swapaxes(0, 1)


@accelerator.add_strips
def add_strips(matrix: Array, folded: Array, signs: StripSigns, way: Way) -> None:
    """Fold a contiguous matrix, shape (..., rows, width), into one of shape (..., rows, folded width), or unfold that."""
    *_, rows, width = matrix.shape
    folded_width = folded.shape[-1]
    if way is Way.WRITE_UNFOLDED:
        matrix[...] = 0
    starts = range(0, width, folded_width)
    rows_at_once = math.ceil(_SIGNS_AT_ONCE / (width + _RUN * len(starts)))
    for first in range(0, rows, rows_at_once):
        batch = slice(first, first + rows_at_once)
        by_strip = to_device(signs.of_rows(range(rows)[batch], width, folded_width), matrix)
        for start, strip_signs in zip(starts, by_strip, strict=True):
            strip = matrix[..., batch, start : start + folded_width]
            reached = slice(strip.shape[-1])
            if way is Way.FOLD:
                folded[..., batch, reached] += strip_signs[:, reached] * strip
            else:
                strip += strip_signs[:, reached] * folded[..., batch, reached]


_BLOCK = 1 << 18
"""Coordinates sketched per chunk, which keeps temporary arrays small."""


@dataclass(frozen=True)
class CountSketch:
    """A count sketch S from R^d to R^k, for estimating inner products: each coordinate gets a random sign and bucket.

    Parameters
    ----------
    d : int
        The input dimension, at least 1.
    size : int
        From 1 to 2^31; the sketch length k is min(size, d).
    seed : int
        Non-negative. Equal seeds give equal buckets and signs on every machine.

    Notes
    -----
    Charikar, Chen and Farach-Colton 2002, section 3, with one row; as a random projection in Weinberger et al. 2009, section 3
    ("feature hashing"). With h(j) the bucket and s(j) the sign of coordinate j, (S x)_b is the sum of s(j) x_j over h(j) = b.

    *Unbiased:* <S x, S y> is the sum of s(i) s(j) x_i y_j over all i, j in one bucket. E[s(i) s(j)] = 0 unless i = j, which
    leaves <x, y>.

    *Variance:* each product with i != j is present with probability 1/k, and x_i y_j correlates only with itself and x_j y_i.
    So Var <S x, S y> = (1/k) sum_{i != j} (x_i^2 y_j^2 + x_i x_j y_i y_j) <= (||x||^2 ||y||^2 + <x, y>^2) / k. With k = 4,096
    the standard error of a cosine near zero is at most 1/64.

    Both results assume vectors that are independent of h and s. An attacker who knows the seed can choose a vector with any
    sketch, including zero.

    *Exact* if ``size`` >= d: S is then the identity.

    *Cost:* one addition per coordinate. The table of buckets and signs takes 2 bytes per coordinate if ``size`` <= 2^15, and 4
    otherwise. The last two tables are cached.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.ops.folding import CountSketch
    >>> x, S = np.random.default_rng(0).normal(size=50_000), CountSketch(50_000, 4096, seed=1)
    >>> S(x).shape, bool(abs(np.linalg.norm(S(x)) / np.linalg.norm(x) - 1) < 0.05)
    ((4096,), True)
    """

    d: int
    size: int
    seed: int

    def __post_init__(self) -> None:
        require(self.d >= 1, "d", self.d, "at least 1")
        require(1 <= self.size <= 2**31, "size", self.size, "in [1, 2**31]")
        require(self.seed >= 0, "seed", self.seed, "an integer from 0")

    @property
    def length(self) -> int:
        """The sketch length k = min(size, d)."""
        return min(self.size, self.d)

    def __call__(self, x: npt.NDArray[np.floating]) -> npt.NDArray[np.float64]:
        """Return S x, shape (k,), of a vector, shape (d,)."""
        if self.length == self.d:
            return x.astype(np.float64)
        places, sums = _places(self.seed, self.d, self.size), np.zeros(2 * self.size)
        for start in range(0, self.d, _BLOCK):
            block = slice(start, start + _BLOCK)
            sums += np.bincount(places[block], weights=x[block], minlength=sums.size)
        return sums[: self.size] - sums[self.size :]


@functools.lru_cache(maxsize=2)
def _places(seed: int, d: int, size: int) -> npt.NDArray[np.unsignedinteger]:
    """Return each coordinate's count sketch bucket, shape (d,): b in [0, size) if its random sign is +1, else b + size."""
    return hashed_places(seed, 2 * size, d)

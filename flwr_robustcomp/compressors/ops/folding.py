"""The count sketch with fixed buckets: each row of a matrix is cut into strips, which are added up with random signs."""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.ops import accelerator
from flwr_robustcomp.compressors.ops.namespace import Array, to_device
from flwr_robustcomp.randomness import random_signs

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

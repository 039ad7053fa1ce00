"""The arrays that `Arraywise` is told to send exactly, in both directions."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY

__all__ = ["SMALL_MODEL", "is_non_negative", "is_small_model", "spared_arrays"]

SMALL_MODEL = 16_384
"""Entries up to which a whole model travels exactly. In single precision they take 52 ms at 10 Mbit/s."""


def is_small_model(shapes: Iterable[Sequence[int]]) -> bool:
    """Whether compressing arrays of these shapes would save no time."""
    return sum(map(math.prod, shapes)) <= SMALL_MODEL


def is_non_negative(values: npt.NDArray[Any]) -> bool:
    """Whether no entry is negative or NaN. Weights are told by their first entries."""
    return bool(values.flat[:64].min(initial=0) >= 0 and values.min(initial=0) >= 0)


def spared_arrays(
    shapes: Mapping[str, tuple[int, ...]], moved: Collection[str], non_negative: Callable[[str], bool]
) -> set[str]:
    """Return the arrays that are small, or that have the shape of a moved, non-negative one.

    Small are all arrays of a small model, and the smallest of any other, up to a 256th of what moved. Those tend to be the
    first and the last layer, which rounding harms most.

    Rounding errors are as large for an array's tiny entries as for the others, so clamping a variance at zero would not make
    it usable. Nor may what is divided by it be rounded: Adam's first moment, or a mean. Those have the variance's shape.
    """
    if is_small_model(shapes.values()):
        return set(shapes)
    sizes = sorted(size for name in moved if (size := math.prod(shapes[name])) > SMALL_ARRAY)
    large = sizes[bisect_right(list(accumulate(sizes)), sum(sizes) / 256)] if sizes else math.inf
    ranged = {shapes[name] for name in moved if math.prod(shapes[name]) >= large and non_negative(name)}
    return {name for name, shape in shapes.items() if math.prod(shape) < large or shape in ranged}

"""The arrays that `Arraywise` is told to send exactly, in both directions."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.ops.norms import array_norm

__all__ = ["is_fragile", "is_non_negative", "is_replaced", "is_small_model", "replaced_arrays", "size_beyond", "spared_arrays"]

_SMALL_MODEL = 16_384
"""Entries up to which a whole model travels exactly. In single precision they take 52 ms at 10 Mbit/s."""

_SAMPLE = np.arange(2048) * 2_654_435_761
"""Places in an array, modulo its size. A prime stride does not line up with the rows."""


def is_small_model(shapes: Iterable[Sequence[int]]) -> bool:
    """Whether compressing arrays of these shapes would save no time."""
    return sum(map(math.prod, shapes)) <= _SMALL_MODEL


def is_non_negative(values: npt.NDArray[Any]) -> bool:
    """Whether no entry is negative or NaN. Weights are told by their first entries."""
    return bool(values.flat[:64].min(initial=0) >= 0 and values.min(initial=0) >= 0)


def _sampled(before: npt.NDArray[Any], after: npt.NDArray[Any], places: npt.NDArray[Any]) -> npt.NDArray[np.float64]:
    places = places % after.size
    return np.array([before.take(places), after.take(places)], np.float64)


def is_fragile(before: npt.NDArray[Any], after: npt.NDArray[Any]) -> bool:
    """Whether rounding an array's change could ruin it. Rounding errors are as large for tiny entries as for the others.

    That holds if it has one sign, as variances, counts and log-probabilities do. It also holds if a quarter of its entries
    move and are under a 16th of the change's root mean square, as with coefficients and covariances of raw features. Normally
    distributed weights have a twentieth of such entries even if they begin at zero, and layers with dead filters a few more.
    """
    old, new = _sampled(before, after, _SAMPLE)
    if is_non_negative(after) or (new.max() <= 0 and after.max() <= 0):
        return True
    with np.errstate(over="ignore", invalid="ignore"):
        drowned = (new != old) & (np.maximum(abs(old), abs(new)) < array_norm(new - old) / math.sqrt(old.size) / 16)
    return bool(4 * np.count_nonzero(drowned) > old.size)


def is_replaced(before: npt.NDArray[Any], after: npt.NDArray[Any]) -> bool:
    """Whether a reply is nearer to zero than to the model's array, and so no trained version of it.

    SCAFFOLD answers a sum with a change. The update is then larger than that change, and the sum keeps every error for good.
    """
    old, new = _sampled(before, after, _SAMPLE[: after.size])
    with np.errstate(over="ignore", invalid="ignore"):
        return bool((old * (old - 2 * new)).sum() > 0)


def replaced_arrays(moved: Iterable[tuple[str, npt.NDArray[Any], npt.NDArray[Any]]]) -> set[str]:
    """Return the large arrays that a reply replaces, given their names and their values before and after.

    Sums begin at zero, but so do some layers. Only sums have the shapes of all the other arrays.
    """
    found = {
        name: (before.shape, is_replaced(before, after) if before.flat[0] or before.any() else None)
        for name, before, after in moved
        if before.size > SMALL_ARRAY
    }
    zeros, others = ({shape for shape, replaced in found.values() if (replaced is None) == zero} for zero in (True, False))
    return {name for name, (_, replaced) in found.items() if (zeros == others if replaced is None else replaced)}


def size_beyond(sizes: Collection[int], share: float) -> float:
    """Return the largest of these sizes below which the others add up to at most a share of all; infinity if there are none."""
    ordered = sorted(sizes)
    return ordered[bisect_right(list(accumulate(ordered)), share * sum(sizes))] if sizes else math.inf


def spared_arrays(shapes: Mapping[str, tuple[int, ...]], moved: Collection[str], fragile: Callable[[str], bool]) -> set[str]:
    """Return the arrays that are small, or that have the shape of a moved, fragile one.

    Small are all arrays of a small model, and the smallest of any other, up to a 256th of what moved. Those tend to be the
    first and the last layer, which rounding harms most.

    What is divided by a variance must not be rounded either: Adam's first moment, or a mean. Those have the variance's shape.
    """
    if is_small_model(shapes.values()):
        return set(shapes)
    large = size_beyond([size for name in moved if (size := math.prod(shapes[name])) > SMALL_ARRAY], 1 / 256)
    ranged = {shapes[name] for name in moved if math.prod(shapes[name]) >= large and fragile(name)}
    return {name for name, shape in shapes.items() if math.prod(shape) < large or shape in ranged}

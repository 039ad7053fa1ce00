"""Select the arrays that `Arraywise` sends unquantised, on both uplink and downlink."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.arraywise.folding import can_fold
from flwr_robustcomp.compressors.ops.norms import array_norm

__all__ = [
    "can_fold_model",
    "is_fragile",
    "is_non_negative",
    "is_replaced",
    "is_small_model",
    "replaced_arrays",
    "size_beyond",
    "spared_arrays",
]

_SMALL_MODEL = 16_384
"""A model of at most this many entries is sent unquantised: in float32, the transfer takes only 52 ms at 10 Mbit/s."""

_SAMPLE = np.arange(2048) * 2_654_435_761
"""Indices, taken modulo an array's size, of the entries sampled to decide whether it is safe to quantise.

The stride is prime, so that the sample does not align with the array's rows.
"""


def is_small_model(shapes: Iterable[Sequence[int]]) -> bool:
    """Whether a model with these array shapes is so small that compression would save no time."""
    return sum(map(math.prod, shapes)) <= _SMALL_MODEL


def can_fold_model(shapes: Sequence[Sequence[int]]) -> bool:
    """Whether a model with these array shapes has an array that could go below one bit."""
    return not is_small_model(shapes) and any(map(can_fold, shapes))


def is_non_negative(values: npt.NDArray[Any]) -> bool:
    """Whether no entry is negative or NaN. The first 64 entries are tested first, so most weight arrays fail quickly."""
    return bool(values.flat[:64].min(initial=0) >= 0 and values.min(initial=0) >= 0)


def _sampled(before: npt.NDArray[Any], after: npt.NDArray[Any], places: npt.NDArray[Any]) -> npt.NDArray[np.float64]:
    places = places % after.size
    return np.array([before.take(places), after.take(places)], np.float64)


def is_fragile(before: npt.NDArray[Any], after: npt.NDArray[Any]) -> bool:
    """Whether quantisation noise in the update from ``before`` to ``after`` could ruin the array by swamping tiny entries.

    An array is fragile if all entries have one sign, like variances, counts and log-probabilities. It is also fragile if over a
    quarter of its entries are tiny but changing, like coefficients and covariances of raw features. Tiny means below 1/16 of
    the update's root mean square, before and after. In Gaussian weights, 5 % of the entries are tiny even if they start at
    zero, and dead filters add a few more.
    """
    old, new = _sampled(before, after, _SAMPLE)
    if is_non_negative(after) or (new.max() <= 0 and after.max() <= 0):
        return True
    with np.errstate(over="ignore", invalid="ignore"):
        tiny = array_norm(new - old) / math.sqrt(old.size) / 16
        drowned = (new != old) & (np.maximum(abs(old), abs(new)) < tiny)
    return bool(4 * np.count_nonzero(drowned) > old.size)


def is_replaced(before: npt.NDArray[Any], after: npt.NDArray[Any]) -> bool:
    """Whether a reply replaced the array instead of training it: ``after`` is closer to zero than to ``before``.

    For example, a SCAFFOLD client receives a running sum and replies with an increment. The update is then larger than the
    increment, and its quantisation error would stay in the sum permanently.
    """
    old, new = _sampled(before, after, _SAMPLE[: after.size])
    with np.errstate(over="ignore", invalid="ignore"):
        return bool((old * (old - 2 * new)).sum() > 0)


def replaced_arrays(moved: Iterable[tuple[str, npt.NDArray[Any], npt.NDArray[Any]]]) -> set[str]:
    """Return the names of the large arrays that a reply replaces rather than trains, given (name, before, after) triples.

    An array that was all zero is ambiguous: it may be a running sum, as in SCAFFOLD, or a zero-initialised layer. Such arrays
    count as replaced only if they have the same set of shapes as the non-zero arrays, as running sums do.
    """
    replaced = set()
    zero_arrays = {}  # their shapes, by name
    non_zero_shapes = set()
    for name, before, after in moved:
        if before.size <= SMALL_ARRAY:
            continue
        if before.flat[0] or before.any():  # the first entry settles most arrays
            non_zero_shapes.add(before.shape)
            if is_replaced(before, after):
                replaced.add(name)
        else:
            zero_arrays[name] = before.shape
    if set(zero_arrays.values()) == non_zero_shapes:
        replaced.update(zero_arrays)
    return replaced


def size_beyond(sizes: Collection[int], share: float) -> float:
    """Return the size below which arrays count as small; inf if ``sizes`` is empty.

    It is the largest of ``sizes`` for which all smaller ones add up to at most the fraction ``share`` of the total.
    """
    if not sizes:
        return math.inf
    ordered = sorted(sizes)
    totals = list(accumulate(ordered))
    return ordered[bisect_right(totals, share * totals[-1])]


def spared_arrays(shapes: Mapping[str, tuple[int, ...]], moved: Collection[str], fragile: Callable[[str], bool]) -> set[str]:
    """Return the names of the arrays to send unquantised: small ones, and those that quantisation noise could ruin.

    In a small model, all arrays qualify. Otherwise the smallest do, up to 1/256 of the entries of the changed (``moved``)
    arrays. These tend to be the first and last layers, which quantisation harms most.

    ``fragile`` tells by name whether noise could ruin a changed array, such as a variance. All arrays of the same shape then
    qualify too. That protects arrays that are divided by a variance, such as Adam's first moment or a mean.
    """
    if is_small_model(shapes.values()):
        return set(shapes)
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    large = size_beyond([sizes[name] for name in moved if sizes[name] > SMALL_ARRAY], 1 / 256)
    fragile_shapes = {shapes[name] for name in moved if sizes[name] >= large and fragile(name)}
    return {name for name, shape in shapes.items() if sizes[name] < large or shape in fragile_shapes}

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
    "is_decaying",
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

_NOISE = {1: 0.756, 2: 0.367, 3: 0.197, 4: 0.108}
"""By bits, the root mean square of the quantisation noise, relative to that of the update.

A rotated update is nearly normal. With the squared error e of its uniform quantiser (Max 1960), the scale that keeps the
update's length leaves sqrt(e / (1 - e)).
"""

_TINY = 1 / 6
"""An entry is tiny below this share of the noise. At two bits, so are 5 % of Gaussian weights that start at zero."""

_DECAY = 15 / 16
"""An entry decays if a round leaves at most this share of it. Moving averages usually fall faster, and weight decay slower."""

_MOST_DROWNED = 5 / 8
"""The largest share of entries below the noise in a quantised array. Gaussian weights from tiny values have 55 % at one bit."""

_MOST_TINY = 1 / 4
"""The same for tiny entries. Dead filters add a few to those of Gaussian weights."""

_MOST_DECAYING = 1 / 16
"""The same for entries that decay into the noise. Ordinary layers have at most 2 %, by chance."""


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


def is_fragile(before: npt.NDArray[Any], after: npt.NDArray[Any], bits: int = 2) -> bool:
    """Whether the noise of quantising the update from ``before`` to ``after`` to so many ``bits`` could ruin the array.

    An array is fragile if all entries have one sign, like variances, counts and log-probabilities. It is also fragile if the
    noise would drown too many of its entries, in any of these ways:

    - Most entries change but stay below the noise, as when a few huge rows dominate the update. Zeros do not count, because a
      layer that begins at zero or is pruned has no value to lose there.
    - Many change but stay far below the noise, like coefficients and covariances of raw features.
    - Some decay into the noise; see `is_decaying`.

    A folded array counts with the two bits of its folded entries. The noise of folding cancels over the rounds, and
    `compressors.arraywise.budget` limits it.
    """
    old, new = _sampled(before, after, _SAMPLE)
    if is_non_negative(after) or (new.max() <= 0 and after.max() <= 0):
        return True
    noise = _noise(old, new, bits)
    magnitudes = np.maximum(abs(old), abs(new))
    changing = new != old
    drowned = changing & (magnitudes < noise) & (old != 0) & (new != 0)
    tiny = changing & (magnitudes < _TINY * noise)
    return _share(drowned) > _MOST_DROWNED or _share(tiny) > _MOST_TINY or _decays(old, new, noise)


def is_decaying(before: npt.NDArray[Any], after: npt.NDArray[Any], bits: int) -> bool:
    """Whether some entries decay, and the noise of ``bits`` would put back more of their squares than the decay takes.

    The moving sums of a codebook's idle codes do that. Under a factor c in each round, such an entry is below the level
    noise / sqrt(1 - c^2) at which the summed noise settles.

    An entry must fall faster than its array, since the noise shrinks along with that. One that is set to zero keeps no noise.
    Of the weights that merely wander near zero, as many rise as fall, so those that rise are deducted.
    """
    old, new = _sampled(before, after, _SAMPLE)
    return _decays(old, new, _noise(old, new, bits))


def _decays(old: npt.NDArray[np.float64], new: npt.NDArray[np.float64], noise: float) -> bool:
    with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
        old_norm, new_norm = array_norm(old), array_norm(new)
        largest_factor = _DECAY
        if new_norm < old_norm:
            largest_factor *= new_norm / old_norm
        factors = new / old
        within_noise = (factors > 0) & (abs((old - new) * (old + new)) < noise * noise)
        falling = within_noise & (factors < largest_factor)
        rising = within_noise & (1 / factors < largest_factor)
    return _share(falling) - _share(rising) > _MOST_DECAYING


def _share(mask: npt.NDArray[np.bool_]) -> float:
    return int(np.count_nonzero(mask)) / mask.size


def _noise(old: npt.NDArray[np.float64], new: npt.NDArray[np.float64], bits: int) -> float:
    """Return the root mean square of the noise that quantising the update from ``old`` to ``new`` adds."""
    with np.errstate(over="ignore", invalid="ignore"):
        return _NOISE[bits] * array_norm(new - old) / math.sqrt(old.size)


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

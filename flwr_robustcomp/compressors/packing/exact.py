"""What a step of training shows about an array: whether rounding would ruin it, and in which precision a node keeps it.

`Arraywise` leaves small and fragile arrays unquantised, on both uplink and downlink. It does not rescale their rows and columns
instead: the server sums and compares updates in their rotated form, which needs the same scales for all nodes. Only the model
could give those, and a new or zero row does not show its units there. Nor would scales keep a variance positive.

These guesses look at a step of training. Those that look at the model alone, as for statistics and masks, are in `roles`.
"""

from __future__ import annotations

import functools
import itertools
import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import IntEnum
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.arraywise.folding import can_fold, sampled_places
from flwr_robustcomp.compressors.arraywise.form import QUIET
from flwr_robustcomp.compressors.coding.masks import Doubles, Integers
from flwr_robustcomp.compressors.coding.values import Values, narrowed
from flwr_robustcomp.ops.norms import array_norm

if TYPE_CHECKING:
    from torch import Tensor


_BLOCK = 1 << 15


def keeps_non_finite(after: Tensor, before: Tensor) -> bool:
    """Whether every NaN or infinity in ``after`` was already in ``before``, such as the -inf of an attention mask."""
    return bool((after.isfinite() | (after == before) | (after.isnan() & before.isnan())).all())


def same_values(first: npt.NDArray[Any], second: npt.NDArray[Any]) -> bool:
    """Whether two arrays of the same shape are equal, counting NaN as equal to NaN. Stops at the first differing block."""
    if first.size and abs(first.item(first.size // 2) - second.item(first.size // 2)) > 0:
        return False
    first, second = first.reshape(-1), second.reshape(-1)
    for start in range(0, first.size, _BLOCK):
        left, right = first[start : start + _BLOCK], second[start : start + _BLOCK]
        if left.dtype == right.dtype and left.tobytes() == right.tobytes():  # half types compare slowly
            continue
        if (differ := left != right).any() and (differ & ~(np.isnan(left) & np.isnan(right))).any():
            return False
    return True


# -- small and fragile arrays --------------------------------------------------------------------------------------------------

_SMALL_MODEL = 16_384
"""A model of at most this many entries is sent unquantised: in float32, the transfer takes only 52 ms at 10 Mbit/s."""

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


_SHORTEST_LINE = 16
"""A shorter row or column may be small by chance."""

_LINE_SAMPLE = 32
"""A line's size is estimated from so many of its entries."""

_SMALL_LINE = 1 / 8
"""A line is in smaller units if it is below this share of the median line. Trained layers seldom have such lines."""

_DEAD_LINE = 1e-20
"""Below this share of the median line, a line's input has underflowed. No choice of units gives that, not even nanoseconds."""

_SMALL_STEP = 1 / 2
"""If a line's steps, apart from any decay, are above this share of the noise, training shakes it about as much as rounding."""

_NEAR_NOISE = 16.0
"""The noise is small beside a line that is this many times as large."""

_FAR_BELOW_NOISE = 1 / 32
"""Below this share of the noise, a line is lost even if it grows."""

_TRAINING = 1 / 4
"""A line trains if, apart from any decay, its relative change is at least this share of the whole matrix's."""

_GROWING = 1.25
"""A line that a round enlarges by this factor is outgrowing the noise."""

_SHRINKING = 0.7
"""A line that a round shrinks by this factor is shedding the noise, if it is then below `_MOSTLY_NOISE` times that."""

_MOSTLY_NOISE = 2.0

_SAME_LOSS = 1 / 8
"""Two entries decay alike if the shares that they lose differ by less than this part. Rounding and clipping explain that."""

_IDLE_STEP = 1 / 2
"""A line is idle if its other steps are below this share of its decay. On the downlink, they are the last round's noise."""

_PURE_DECAY = 1 / 8
"""As `_IDLE_STEP`, where no count says which lines are idle. Training does not shrink a line so evenly by chance."""

_AVERAGED_STEP = 4.0
"""The active lines of a moving average move less than this many times their decay."""

_QUOTIENT_ERROR = 1 / 32
"""The relative error that a line of a moving sum may gather over a run."""


class Fragility(IntEnum):
    """What quantisation noise could ruin in an array. Only `NONE` is false."""

    NONE = 0
    LINE = 1
    """A row or a column. That says nothing of other arrays."""
    ENTRIES = 2
    """Entries all over the array, such as variances. Arrays of the same shape may be divided by those."""


def is_small_model(shapes: Iterable[Sequence[int]]) -> bool:
    """Whether a model with these array shapes is so small that compression would save no time."""
    return sum(map(math.prod, shapes)) <= _SMALL_MODEL


def can_fold_model(shapes: Sequence[Sequence[int]]) -> bool:
    """Whether a model with these array shapes has an array that could go below one bit."""
    return not is_small_model(shapes) and any(map(can_fold, shapes))


def is_non_negative(values: npt.NDArray[Any]) -> bool:
    """Whether no entry is negative or NaN. The first entries are tested first, so most weight arrays fail quickly."""
    for place in range(min(values.size, 16)):
        if values.item(place) < 0:
            return False
    return bool(values.min(initial=0) >= 0)


def _sampled(before: npt.NDArray[Any], after: npt.NDArray[Any], most: int | None = None) -> npt.NDArray[np.float64]:
    places = sampled_places(after.size)[:most]
    return np.array([before.take(places), after.take(places)], np.float64)


def mean_square_step(before: Values, after: Values) -> float:
    """Estimate the mean square of an array's update, without its largest sixteenth, so that outliers cannot raise it."""
    old, new = _sampled(before, after, most=512)
    count = old.size * 15 // 16
    return float(np.partition(np.square(new - old), count)[:count].sum() / count)


def least_sampled_energy(before: Values, after: Values, axis: int) -> float:
    """Return a lower bound on the squared L2 norm of the update in any slice along an axis, from a few entries of each."""
    starts, offsets = _line_places(after.shape, (axis,))
    places = starts[:, None] + offsets[:: 1 if len(starts) <= _LINE_SAMPLE else 4]
    steps = after.take(places).astype(np.float64) - before.take(places).astype(np.float64)
    return float(np.einsum("ij,ij->i", steps, steps).min())


@np.errstate(all="ignore")
def has_decaying_slice(before: Values, after: Values, axis: int) -> bool:
    """Whether a few entries of some slice along an axis only decay, by more than `Arraywise` would send as zero."""
    if (axis,) not in _line_axes(after.shape):
        return False
    starts, offsets = _line_places(after.shape, (axis,))
    energies, decay_shares = _decay_shares(before, after, starts[:, None] + offsets[::4])
    return bool(((decay_shares > 1 - _PURE_DECAY**2) & (energies > QUIET * energies.mean())).any())


def _decay_shares(before: Values, after: Values, places: Integers) -> tuple[Doubles, Doubles]:
    """Return the update's squared norm in each row of ``places``, and the share of it that only rescales these entries."""
    old = before.take(places).astype(np.float64)
    steps = after.take(places).astype(np.float64) - old
    energies = np.einsum("ij,ij->i", steps, steps)
    return energies, np.einsum("ij,ij->i", steps, old) ** 2 / np.einsum("ij,ij->i", old, old) / energies


def fragility(before: npt.NDArray[Any], after: npt.NDArray[Any], bits: int = 2) -> Fragility:
    """Return what the noise of quantising the update from ``before`` to ``after`` to so many ``bits`` could ruin.

    An array is fragile if all entries have one sign, like variances, counts and log-probabilities. It is also fragile if the
    noise would drown too many of its entries, in any of these ways:

    - Most entries change but stay below the noise, as when a few huge rows dominate the update. Zeros do not count, because a
      layer that begins at zero or is pruned has no value to lose there.
    - Many change but stay far below the noise, like coefficients and covariances of raw features.
    - Some decay into the noise; see `is_decaying`.
    - A line along any axis is in smaller units than the rest, and the noise is not small beside it; see `_drowns_a_line`.

    A folded array counts with the two bits of its folded entries. The noise of folding cancels over the rounds, and
    `compressors.arraywise.folding` limits it.
    """
    if is_non_negative(after) or (max(after.flat[:16].tolist()) <= 0 and after.max() <= 0):
        return Fragility.ENTRIES
    if before is after:  # no update, and so no noise
        return Fragility.NONE
    old, new = _sampled(before, after)
    noise = _noise(old, new, bits)
    if _drowns_entries(old, new, noise) or _decays(old, new, noise):
        return Fragility.ENTRIES
    if after.ndim < 2 or not old.any():  # the first update of a low rank has small lines by chance
        return Fragility.NONE
    update = noise / _NOISE[bits]
    if any(_drowns_a_line(before, after, axes, noise, update) for axes in _line_axes(after.shape)):
        return Fragility.LINE
    return Fragility.NONE


@functools.lru_cache(maxsize=256)
def _line_axes(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Return each set of axes whose indices number the *lines* of an array: one axis, or all but one.

    So a line is a row, a column, a channel of a kernel, or one of its inputs at one offset, in whatever order the axes are.
    """
    axes = [axis for axis, length in enumerate(shape) if length > 1]
    choices = {*itertools.combinations(axes, 1), *itertools.combinations(axes, len(axes) - 1)} - {()}
    return sorted(each for each in choices if math.prod(shape) >= _SHORTEST_LINE * math.prod(shape[axis] for axis in each))


@functools.lru_cache(maxsize=256)
def _line_places(shape: tuple[int, ...], axes: tuple[int, ...]) -> tuple[Integers, Integers]:
    """Return the flat index at which each line begins, and the offsets from there of a sample of its entries."""
    strides = [math.prod(shape[axis + 1 :]) for axis in range(len(shape))]

    def offsets(along: Sequence[int], most: int | None = None) -> Integers:
        lengths = [shape[axis] for axis in along]
        count = math.prod(lengths)
        numbers = np.arange(count) if most is None else np.sort(sampled_places(count)[: min(count, most)])
        return np.asarray(np.dot([strides[axis] for axis in along], np.unravel_index(numbers, lengths)))

    return offsets(axes), offsets([axis for axis in range(len(shape)) if axis not in axes], _LINE_SAMPLE)


def _drowns_entries(old: npt.NDArray[np.float64], new: npt.NDArray[np.float64], noise: float) -> bool:
    magnitudes = np.maximum(abs(old), abs(new))
    below = magnitudes < noise
    if _share(below) <= min(_MOST_DROWNED, _MOST_TINY):
        return False
    changing = below & (new != old)
    drowned = changing & (old != 0) & (new != 0)
    return _share(drowned) > _MOST_DROWNED or _share(changing & (magnitudes < _TINY * noise)) > _MOST_TINY


@np.errstate(all="ignore")  # a line of zeros or infinities meets no condition
def _drowns_a_line(before: Values, after: Values, axes: tuple[int, ...], noise: float, update: float) -> bool:
    """Whether ``noise`` would drown a line in small units. It and the ``update`` are root mean squares over the whole array.

    Such a line is far smaller than most, and near the noise. It also trains, whereas a dead channel only decays slowly. And it
    does not outgrow the noise, as a new layer does: either its steps are well below that, or training undoes the last noise.
    """
    starts, offsets = _line_places(after.shape, axes)
    places = starts[:, None] + offsets  # (lines, sample)
    new = after.take(places).astype(np.float32, copy=False)
    sizes = _root_mean_squares(new)
    if not np.count_nonzero(sizes < min(_NEAR_NOISE * noise, _SMALL_LINE * sizes.max())):
        return False
    usual_size = np.median(sizes)
    small = np.flatnonzero((sizes < min(_NEAR_NOISE * noise, _SMALL_LINE * usual_size)) & (sizes > _DEAD_LINE * usual_size))
    sizes = sizes[small]
    new = new[small].astype(np.float64)
    old = before.take(places[small]).astype(np.float64)

    decayed = old * np.nan_to_num(np.vecdot(new, old) / np.vecdot(old, old))[:, None]
    own_steps = _root_mean_squares(new - decayed)
    trains = own_steps > _TRAINING * sizes * min(1.0, update / usual_size)
    growth = sizes / _root_mean_squares(old)
    has_small_steps = (growth < _GROWING) & (own_steps < _SMALL_STEP * noise)
    sheds_noise = (growth < _SHRINKING) & (sizes < _MOSTLY_NOISE * noise)
    stays_small = has_small_steps | sheds_noise | (sizes < _FAR_BELOW_NOISE * noise)
    return bool(((trains | (growth < _DECAY)) & stays_small).any())


def _root_mean_squares(rows: npt.NDArray[np.floating]) -> npt.NDArray[np.floating]:
    return np.asarray(np.sqrt(np.einsum("ij,ij->i", rows, rows) / rows.shape[1]))


def has_scattered_zeros(before: npt.NDArray[Any], after: npt.NDArray[Any]) -> bool:
    """Whether rounding would fill in zeros of ``after``, as in a pruned array. Rows that stay all zero get no noise anyway."""
    if after.size <= SMALL_ARRAY or after.take(sampled_places(after.size)).all():
        return False
    rows = len(after) if after.ndim > 1 else 1
    zeros = (after == 0).reshape(rows, -1)
    untouched = zeros.all(axis=1) & (before == 0).reshape(rows, -1).all(axis=1)
    return bool(zeros[~untouched].any())


def zeros_drown_steps(before: Values, after: Values, bits: int) -> bool:
    """Whether a node has set so much to zero that the noise of that update exceeds the steps of the weights that it keeps."""
    old, new = _sampled(before, after)
    kept = new != 0
    return bool(kept.any()) and _noise(old, new, bits) * _NOISE[bits] > _noise(old[kept], new[kept], bits)


def is_decaying(before: npt.NDArray[Any], after: npt.NDArray[Any], bits: int) -> bool:
    """Whether some entries decay, and the noise of ``bits`` would put back more of their squares than the decay takes.

    The moving sums of a codebook's idle codes do that. Under a factor c in each round, such an entry is below the level
    noise / sqrt(1 - c^2) at which the summed noise settles.

    An entry must fall faster than its array, since the noise shrinks along with that. One that is set to zero keeps no noise.
    Of the weights that merely wander near zero, as many rise as fall, so those that rise are deducted.
    """
    old, new = _sampled(before, after)
    return _decays(old, new, _noise(old, new, bits))


def _decays(old: npt.NDArray[np.float64], new: npt.NDArray[np.float64], noise: float) -> bool:
    with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
        is_near = abs((old - new) * (old + new)) < noise * noise
        if _share(is_near) <= _MOST_DECAYING:
            return False
        old_norm, new_norm = array_norm(old), array_norm(new)
        largest_factor = _DECAY
        if new_norm < old_norm:
            largest_factor *= new_norm / old_norm
        factors = new / old
        within_noise = (factors > 0) & is_near
        falling = within_noise & (factors < largest_factor)
        rising = within_noise & (1 / factors < largest_factor)
    return _share(falling) - _share(rising) > _MOST_DECAYING


def _share(mask: npt.NDArray[np.bool_]) -> float:
    return int(np.count_nonzero(mask)) / mask.size


def _noise(old: npt.NDArray[np.float64], new: npt.NDArray[np.float64], bits: int) -> float:
    """Return the root mean square of the noise that quantising the update from ``old`` to ``new`` adds."""
    with np.errstate(over="ignore", invalid="ignore"):
        return _NOISE[bits] * array_norm(new - old) / math.sqrt(old.size)


def moving_sums(shapes: Mapping[str, tuple[int, ...]], values: Callable[[str], tuple[Values, Values]], bits: int) -> set[str]:
    """Return the names of the arrays that would be ruined if the app divides their lines by a moving count, or normalises them.

    ``shapes`` are those of the changed arrays, and ``values`` returns an array before and after the change.

    Alone, an idle line of a moving sum looks like a dead unit under weight decay. But a count is non-negative and gets only
    non-negative increments, so its idle entries are those that shrink the most. A sum's lines at their indices shrink by the
    same factor, whatever that is. Without a count, see `_is_average_with_idle_lines`.
    """
    large = {name: shape for name, shape in shapes.items() if math.prod(shape) > SMALL_ARRAY}
    by_lengths = defaultdict(list)
    for name, shape in shapes.items():
        by_lengths[tuple(length for length in shape if length > 1)].append(name)
    sums: set[str] = set()
    for lengths, names in by_lengths.items():
        candidates = [(name, axes) for name, shape in large.items() for axes in _axes_of_lengths(shape, lengths)]
        if not (lengths and candidates):
            continue
        idle = [_fastest_shrinking(before, after) for before, after in map(values, names) if is_non_negative(after)]
        if idle:
            lines, factors = map(np.concatenate, zip(*idle, strict=True))
            sums.update(name for name, axes in candidates if _drowns_idle_lines(*values(name), axes, lines, factors, bits))
    for name in large.keys() - sums:
        before, after = values(name)
        if any(_is_average_with_idle_lines(before, after, axes) for axes in _line_axes(after.shape)):
            sums.add(name)
    return sums


@np.errstate(all="ignore")
def _is_average_with_idle_lines(before: Values, after: Values, axes: tuple[int, ...]) -> bool:
    """Whether some lines only shrink, and the others move as those of a moving average do.

    An average that keeps the share c takes in (1 - c) times new values, so its active lines move about as far as they decay,
    whatever c is. Under weight decay, the lines that train move far more. Nothing ever corrects an idle line's direction, so
    even the noise of rounding its own decay would add up without limit. A noisier average looks like a layer under weight
    decay. It is rounded, and `padding.decaying_slices` keeps that noise out of the server's model.
    """
    starts, offsets = _line_places(after.shape, axes)
    candidates = starts
    for sample in (offsets[::4], offsets):  # a few entries rule out most lines, and then most arrays
        _, decay_shares = _decay_shares(before, after, candidates[:, None] + sample)
        candidates = candidates[~(decay_shares < 1 / 2)]
    if not candidates.size:
        return False
    places = starts[:, None] + offsets
    old = before.take(places).astype(np.float64)
    new = after.take(places).astype(np.float64)
    factors = np.vecdot(new, old) / np.vecdot(old, old)
    sizes = _root_mean_squares(old)
    is_idle = (factors > 0) & (_root_mean_squares(new - factors[:, None] * old) < _PURE_DECAY * (1 - factors) * sizes)
    steps = _root_mean_squares(new - old)
    is_active = ~is_idle & (steps > 0)
    if not (is_idle.any() and is_active.any()):
        return False
    decays = (1 - np.median(factors[is_idle])) * sizes[is_active]
    return bool(np.median(steps[is_active] / decays) < _AVERAGED_STEP)


@functools.lru_cache(maxsize=1024)
def _axes_of_lengths(shape: tuple[int, ...], lengths: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Return each way to pick some axes of a shape, but not all, that have these lengths."""
    choices = itertools.product(*([axis for axis, side in enumerate(shape) if side == length] for length in lengths))
    return [axes for axes in choices if len(set(axes)) == len(axes) < len(shape)]


@np.errstate(all="ignore")
def _fastest_shrinking(before: Values, after: Values) -> tuple[Integers, Doubles]:
    """Return the flat indices of the entries that lose about the largest share, and the factors by which they shrink."""
    factors = after.ravel().astype(np.float64) / before.ravel().astype(np.float64)
    losses = np.where(factors > 0, 1 - factors, 0.0)
    indices = np.flatnonzero(losses > (1 - _SAME_LOSS) * losses.max(initial=0))
    return indices, factors[indices]


@np.errstate(all="ignore")
def _drowns_idle_lines(
    before: Values, after: Values, axes: tuple[int, ...], lines: Integers, factors: Doubles, bits: int
) -> bool:
    """Whether one of these lines does little but shrink by its factor c, and gathers too much noise for its size.

    Beside the line, the noise of the round before last counts c times as much as the last one's. So the noise of the whole run
    adds up to noise / sqrt(1 - c^2). That of the shrinking itself falls along with the line, and is left out.
    """
    starts, offsets = _line_places(after.shape, axes)
    places = starts[lines, None] + offsets
    old = before.take(places).astype(np.float64)
    new = after.take(places).astype(np.float64)
    losses = 1 - np.vecdot(new, old) / np.vecdot(old, old)
    decays_alike = abs(losses / (1 - factors) - 1) < _SAME_LOSS
    if not decays_alike.any():
        return False
    sizes = _root_mean_squares(old)
    other_steps = _root_mean_squares(new - factors[:, None] * old)
    is_idle = decays_alike & (other_steps < _IDLE_STEP * losses * sizes)
    if not is_idle.any():
        return False
    factors = factors[is_idle]
    all_old, all_new = _sampled(before, after)
    errors = _noise(factors.mean() * all_old, all_new, bits) / np.sqrt(1 - factors**2)
    return bool((errors > _QUOTIENT_ERROR * sizes[is_idle]).any())


def is_replaced(before: npt.NDArray[Any], after: npt.NDArray[Any]) -> bool:
    """Whether a reply replaced the array instead of training it: ``after`` is closer to zero than to ``before``.

    For example, a SCAFFOLD client receives a running sum and replies with an increment. The update is then larger than the
    increment, and its quantisation error would stay in the sum permanently.
    """
    if before is after:
        return False
    old, new = _sampled(before, after, most=after.size)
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


def unquantised_arrays(
    shapes: Mapping[str, tuple[int, ...]], moved: Collection[str], fragile: Callable[[str], Fragility]
) -> set[str]:
    """Return the names of the arrays to send unquantised: small ones, and those that quantisation noise could ruin.

    In a small model, all arrays qualify. Otherwise the smallest do, up to 1/256 of the entries of the changed (``moved``)
    arrays. These tend to be the first and last layers, which quantisation harms most.

    ``fragile`` tells by name what noise could ruin in a changed array. If that is more than a line, all arrays of the same
    shape qualify too. That protects those that are divided by a variance, such as Adam's first moment or a mean.
    """
    if is_small_model(shapes.values()):
        return set(shapes)
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    large = size_beyond([sizes[name] for name in moved if sizes[name] > SMALL_ARRAY], 1 / 256)
    verdicts = {name: fragile(name) for name in moved if sizes[name] >= large}
    fragile_shapes = {shapes[name] for name, verdict in verdicts.items() if verdict is Fragility.ENTRIES}
    return {name for name, shape in shapes.items() if sizes[name] < large or shape in fragile_shapes or verdicts.get(name)}


_HALVES = ("bfloat16", "float16")
"""The coarser comes first, because float16 also holds most values of bfloat16."""

_BEYOND_HALVES = (1 << 13) - 1
"""The bits of a float32 that are zero in any value of half precision."""

_LEAST_SHARE = 1 / 64
"""Rounding counts if it makes up so much of an update's squared norm. A reply of zeros or integers has far less."""


def as_loaded(received: Values, trained: Values) -> Values:
    """Return the weights from which a node has ``trained``: those that it has ``received``, rounded if it did that.

    Loading float32 into a half-precision model rounds it. Measured from the received weights, each update would hold that
    rounding, and so undo every step that is smaller than the spacing of the node's numbers.
    """
    if received.dtype != np.float32:
        return received
    bits = trained.view(np.uint32)
    for place in range(min(bits.size, 16)):
        if bits.item(place) & _BEYOND_HALVES:
            return received
    places = sampled_places(received.size)
    before = received.take(places).astype(np.float64)
    after = trained.take(places).astype(np.float64)
    dtype = next((half for half in _HALVES if (narrowed(after, half).astype(np.float64) == after).all()), None)
    if dtype is None:
        return received
    loaded = narrowed(before, dtype).astype(np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        update, true_update, rounding = (np.square(x).sum() for x in (before - after, loaded - after, before - loaded))
    if true_update < update and rounding > _LEAST_SHARE * update:
        return narrowed(received, dtype)
    return received

"""The slices of an array that a node does not train: its zero padding, and those that it leaves untouched.

As an update, padding is as large as the weights. Its quantisation error would swamp the training, and the defence would clip
it. So it travels as a mask beside the update.

The slices of an array that training leaves alone, so that nothing would correct the noise of rounding in them. `Arraywise`
keeps that noise out of untouched rows. With these masks, the receiver does the same for any other axis, such as the frozen
outputs of a Keras kernel, and for slices that only decay, such as the idle rows of a moving average.
"""

from __future__ import annotations

import string
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.arraywise.form import QUIET
from flwr_robustcomp.compressors.coding.masks import Doubles
from flwr_robustcomp.compressors.coding.values import Values, widened
from flwr_robustcomp.compressors.packing.exact import (
    has_decaying_slice,
    is_non_negative,
    is_replaced,
    least_sampled_energy,
    mean_square_step,
)
from flwr_robustcomp.errors import WireError

Padding = Mapping[int, npt.NDArray[np.bool_]]
"""The padding of one array: by axis, a mask of the indices whose slices are zero."""

PADDING_MARGIN = 2.0
"""A node's padding or mask may remove this multiple of the norm that half of the nodes remove from the array."""


def padded_entries(padding: Padding, shape: tuple[int, ...]) -> npt.NDArray[np.bool_]:
    """Return the mask of the padded entries in an array of this shape."""
    entries = np.zeros(shape, np.bool_)
    for axis, mask in padding.items():
        entries.swapaxes(0, axis)[mask] = True
    return entries


def padding_of(before: Values, after: Values) -> Padding:
    """Return the slices that a reply has set to zero; none if it replaces the rest of the array, as a sparse increment does."""
    padding = {}
    for axis in range(after.ndim if after.size else 0):
        slices = after.swapaxes(0, axis)
        mask = slices.T[(0,) * (after.ndim - 1)] == 0  # one entry of each slice rules out most of them
        if not np.count_nonzero(mask):
            continue
        mask[mask] = ~slices[mask].any(axis=tuple(range(1, after.ndim)))
        if before.swapaxes(0, axis)[mask].any():
            padding[axis] = mask
            if mask.all():
                return padding
    if not padding:
        return padding
    trained = ~padded_entries(padding, after.shape)
    return {} if after.size > SMALL_ARRAY and is_replaced(before[trained], after[trained]) else padding


def is_weight_matrix(values: Values) -> bool:
    """Whether zero slices in this array suggest padding. In vectors, tiny arrays and counts they are ordinary values."""
    return values.size >= SMALL_ARRAY and max(values.shape) < values.size and not is_non_negative(values)


_BAND = 1 << 16
"""About so many entries are read at a time."""


class IdleSlices(NamedTuple):
    """The masks of an array's `untouched_slices` and `decaying_slices`."""

    untouched: Padding
    decaying: Padding


@np.errstate(over="ignore", invalid="ignore")
def untouched_slices(before: Values, after: Values) -> Padding:
    """Return, by axis from the second on, a mask of the slices whose update is zero or `QUIET` beside the whole array's.

    Examples
    --------
    >>> import numpy as np
    >>> untouched_slices(np.zeros((2, 3)), np.array([[1.0, 0, 1], [1, 0, 0]]))
    {1: array([False,  True, False])}
    """
    limit = QUIET * mean_square_step(before, after) * after.size
    axes = [axis for axis in range(1, after.ndim) if after.shape[axis] > 1]
    axes = [axis for axis in axes if least_sampled_energy(before, after, axis) <= limit / after.shape[axis]]  # few or none
    energies = {axis: np.zeros(after.shape[axis]) for axis in axes}
    for band in _bands(after):
        if not energies:
            break
        steps = np.subtract(widened(after[band]), widened(before[band]), dtype=np.float64)
        for axis, sums in energies.items():
            sums += inner_products(steps, steps, axis)
        energies = {axis: sums for axis, sums in energies.items() if sums.min() <= limit / len(sums)}
    return {axis: sums <= limit / len(sums) for axis, sums in energies.items()}


@np.errstate(all="ignore")
def decaying_slices(before: Values, after: Values) -> Padding:
    """Return, for each axis along which a slice only decays, a mask of those whose update is `QUIET` apart from a rescaling.

    Nothing tells an idle row of a noisy moving average from a dead unit under weight decay, and this serves both.
    """
    masks = {}
    for axis, length in enumerate(after.shape):
        if not has_decaying_slice(before, after, axis):
            continue
        sums = np.zeros((3, length))
        for band in _bands(after):
            old = widened(before[band]).astype(np.float64)
            steps = widened(after[band]) - old
            pairs = ((steps, steps), (steps, old), (old, old))
            sums[:, band if axis == 0 else slice(None)] += [inner_products(*pair, axis) for pair in pairs]
        energies, products, old_energies = sums
        other_energies = energies - np.nan_to_num(products**2 / old_energies)
        masks[axis] = other_energies <= QUIET * mean_square_step(before, after) * after.size / length
    return masks


def write_slices(slices: Padding, shape: tuple[int, ...]) -> bytes:
    """Return one bit for each position along each axis from the second on, with the first bit highest."""
    masks = [slices.get(axis, np.zeros(shape[axis], np.bool_)) for axis in range(1, len(shape))]
    return np.packbits(np.concatenate(masks)).tobytes()


def read_slices(data: bytes, shape: tuple[int, ...]) -> Padding:
    """Invert `write_slices`; `WireError` if the bytes do not fit the shape."""
    count = sum(shape[1:])
    if not count or len(data) != -(-count // 8):
        raise WireError(f"a mask of slices must have a bit for each later index of {shape[:8]}, got {len(data)} bytes")
    bits = np.unpackbits(np.frombuffer(data, np.uint8), count=count).view(np.bool_)
    return dict(enumerate(np.split(bits, np.cumsum(shape[1:-1], dtype=int)), start=1))


def inner_products(first: Doubles, second: Doubles, axis: int) -> Doubles:
    """Return the inner product of each slice of an array along an axis with the same slice of another."""
    axes = string.ascii_letters[: first.ndim]
    return np.asarray(np.einsum(f"{axes},{axes}->{axes[axis]}", first, second))


def _bands(array: Values) -> list[slice]:
    rows = max(1, _BAND * len(array) // array.size)
    return [slice(start, start + rows) for start in range(0, len(array), rows)]

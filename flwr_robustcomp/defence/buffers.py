"""Clipping of small arrays that outweigh a node's weights, so that the norm limits judge what the node has trained.

A buffer that a node sets from its own data, such as a scaler, has the units of that data. Its update can be many times as long
as that of all weights. The server cannot tell it from a trained vector, and need not: `ArrayLimit` would clip either by itself.
Doing that first only shortens an update, which an attacker could have done too.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from flwr_robustcomp.compressors.arraywise.folding import Shapes
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.defence.budget import LONGEST
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.own_arrays import vouched_own_norms

_SMALL_SHARE = 1 / 4
"""A matrix may be a buffer if it has less than this share of the mean array's entries. So may any vector."""

_MARGIN = 2.0
"""The factor on the median norm that bounds a radius, and that on the norms of own arrays, as in `ArrayLimit`."""

_FAR_LONGER = 2.0
"""An array that is so many times as long as the weights at most nodes would decide every cosine."""


@dataclass(frozen=True)
class Buffers:
    """The small arrays that are left out of the updates' directions, as indices into `Survivors.array_names`."""

    indices: list[int]


def clip_buffers(survivors: Survivors, trim: int, longest: float) -> Survivors:
    """Clip each small array that is longer than all weights of its update, to the (t + 1)-th largest norm of that array.

    The norms of the returned updates are those after this clipping. An update stays whole if its weights are themselves over
    ``longest`` times their median norm, because then no buffer is to blame.
    """
    shapes = survivors.round_.layout.shapes
    is_weight = _are_weights(shapes)
    if not trim or is_weight.all():
        return survivors
    norms = survivors.array_norms  # (m, arrays)
    weight_norms = np.hypot.reduce(norms * is_weight, axis=1, keepdims=True)
    is_trained = (weight_norms > 0) & (survivors.updates.norms[:, None] <= LONGEST)
    outweighs = is_trained & (norms > weight_norms)
    if not outweighs.any() or np.count_nonzero(is_trained) <= trim:
        return survivors
    outweighs &= weight_norms <= longest * np.median(weight_norms[is_trained])
    own_norms = vouched_own_norms(norms, survivors.array_names, shapes, trim)
    radii = np.maximum(_radii(norms, trim), _MARGIN * own_norms)
    clipped = survivors.scaled(np.where(outweighs, shortening(norms, radii), 1.0), "array-limit")
    before = np.hypot.reduce(norms, axis=1)
    after = np.hypot.reduce(clipped.array_norms, axis=1)
    shares = shortening(before, after)
    updates = replace(clipped.updates, norms=clipped.updates.norms * shares)
    senders = np.count_nonzero(outweighs & (norms > _FAR_LONGER * weight_norms), axis=0)
    buffers = Buffers(np.flatnonzero(2 * senders > len(norms)).tolist())
    return replace(clipped, updates=updates).with_note(buffers)


def _are_weights(shapes: Shapes) -> Mask:
    sizes = np.array([math.prod(shape) for shape in shapes])
    is_matrix = np.array([*map(_is_matrix, shapes)])
    if is_small_model(shapes) and np.count_nonzero(is_matrix) < 2:
        return ~_scaler_of_linear_model(shapes)
    return np.asarray(is_matrix & (sizes >= _SMALL_SHARE * sizes.mean()))


def _scaler_of_linear_model(shapes: Shapes) -> Mask:
    """Mark the vectors with an entry for each input of a linear model, if they outnumber those with one for each output.

    A scaler has a location and a scale, beside one intercept. That must stay with the coefficients: on raw features the two
    cancel, and clipping only one would ruin the fit.
    """
    sizes = np.array([math.prod(shape) for shape in shapes])
    precedes_smaller = np.append(sizes[1:] < sizes[:-1], False)  # as flat coefficients precede their intercept
    coefficients = max(range(len(shapes)), key=lambda index: (sizes[index], len(shapes[index]), precedes_smaller[index]))
    longer_side = max(shapes[coefficients], default=1)
    shorter_side = sizes[coefficients] // longer_side
    is_other = np.arange(len(shapes)) != coefficients
    outputs, inputs = sorted((is_other & (sizes == side) for side in (shorter_side, longer_side)), key=np.count_nonzero)
    has_scaler = 0 < np.count_nonzero(outputs) < np.count_nonzero(inputs)
    return np.asarray(inputs & (sizes > 1) & has_scaler)


def _is_matrix(shape: tuple[int, ...]) -> bool:
    return math.prod(shape) > max(shape, default=1)


def _radii(norms: Matrix, trim: int) -> Matrix:
    """Return each array's (t + 1)-th largest norm, but at most `_MARGIN` times the median of those that are not zero."""
    descending = np.sort(norms, axis=0)[::-1]
    middle = np.count_nonzero(norms, axis=0) // 2
    medians = descending[middle, np.arange(len(middle))]
    return np.asarray(np.minimum(descending[trim], _MARGIN * medians))

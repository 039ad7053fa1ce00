"""Input profiles, which show from a layer's update which of the layer's inputs a node has trained on.

Such an update has a row for each output, and the rows are combinations of the inputs. The labels decide how much each input
counts, but hardly which space the rows span. A trigger adds a direction to it, in columns that honest nodes use far less.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise

import numpy as np
import numpy.typing as npt

Profiles = npt.NDArray[np.float32]

ROWS = 32
"""A profile is taken of so many consecutive rows."""

_RIDGE = 0.02
"""Directions with less than about this share of an update's energy count little. Two-bit rounding noise stays below it."""

_LEAST_SQUARE = 1e-30
"""Below this squared norm, products underflow. A node could then choose a Gram matrix that cancels the ridge."""

_LEAST_MARGIN = 0.3
_MOST_MARGIN = 1.5
_MARGIN_GROWTH = 8.0
"""A column's share may exceed the (t + 1)-th largest by a relative margin, which grows with the square of the contrast."""

_FLOOR = 0.003
"""It may also have this much of a mean share, so that a column which the others never use gives a finite excess."""

_CHANCE = 2.0
_USUAL = 2.5
"""The novelty is 1 at an excess of `_CHANCE` mean shares plus `_USUAL` times the (t + 1)-th largest excess.

The first allows for a hidden unit or two that fire at only one honest node, and shrinks with the margin.
"""

_SHORTEST_SIDE = 8
"""Fewer rows show the gradient rather than the space of the inputs. Fewer columns are spanned by any update."""

_MOST_COLUMNS = 1 << 16
"""The most inputs that are watched, in all arrays together."""

_AT_ONCE = 1 << 18
"""So many entries of the profiles are compared at a time, because those of thousands of nodes outweigh many models."""


def has_inputs_first(shapes: Sequence[Sequence[int]]) -> bool:
    """Whether a model's layers have their outputs last, as in Keras and Flax, judging by which axes fit biases and layers."""
    layers = [shape for shape in shapes if len(shape) > 1]
    as_in_keras = sum(layer[-1] == following[-2] for layer, following in pairwise(layers))
    as_in_torch = sum(layer[0] == following[1] for layer, following in pairwise(layers))
    as_in_keras += max(_biases(shapes, -1, offset) for offset in (1, -1))
    as_in_torch += max(_biases(shapes, 0, offset) for offset in (1, -1))
    return as_in_keras > as_in_torch


def bias_offset(shapes: Sequence[Sequence[int]]) -> int:
    """Return 1 if a model's biases follow their weights, and -1 if they come first, as among the sorted leaves of JAX."""
    axis = -1 if has_inputs_first(shapes) else 0
    return max((1, -1), key=lambda offset: _biases(shapes, axis, offset))


def _biases(shapes: Sequence[Sequence[int]], axis: int, offset: int) -> int:
    """Count the layers whose neighbour at ``offset`` is a vector as long as their ``axis``."""
    return sum(len(layer) > 1 and tuple(vector) == (layer[axis],) for layer, vector in pairwise(shapes[::offset]))


def watched_arrays(shapes: Sequence[Sequence[int]], frozen: Collection[int] = ()) -> dict[int, int]:
    """Return, by index, the number of inputs of each matrix or kernel to watch, as far as `_MOST_COLUMNS` allows.

    The last one is watched only if no other is, because its inputs encode the labels.
    """
    inputs_first = has_inputs_first(shapes)
    layers = {array: shape for array, shape in enumerate(shapes) if len(shape) > 1 and array not in frozen}
    watched = {}
    room = _MOST_COLUMNS
    for array, shape in layers.items():
        outputs = shape[-1] if inputs_first else shape[0]
        inputs = math.prod(shape) // outputs
        if min(inputs, outputs) >= _SHORTEST_SIDE and inputs <= room:
            watched[array] = inputs
            room -= inputs
    if len(watched) > 1:
        watched.pop(max(layers), None)
    return watched


@np.errstate(all="ignore")  # hostile values may have overflowed as they were decoded
def input_profiles(updates: npt.NDArray[np.floating]) -> Profiles:
    """Return each column's share, shape (m, columns), of the row spaces of m updates, shape (m, rows, columns).

    For an update U of unit norm, these are the columns' energies in the ridge projection U^T (U U^T + ridge)^-1 U, scaled to a
    sum of 1. An update that is nearly zero, huge or not finite gets zeros.
    """
    gram = (updates @ updates.swapaxes(1, 2)).astype(np.float64)
    squares = np.trace(gram, axis1=1, axis2=2)[:, None, None]
    readable = (squares > _LEAST_SQUARE) & (squares < 1 / _LEAST_SQUARE)
    gram = np.where(readable, gram / squares, 0)
    inverse = np.linalg.inv(gram + _RIDGE * np.eye(gram.shape[1]))
    whitening = (inverse @ gram @ inverse).astype(updates.dtype)
    energies = np.einsum("irc,irc->ic", updates, whitening @ updates).clip(min=0)
    shares = energies / energies.sum(axis=1, keepdims=True)
    return np.asarray(np.fmax(shares, 0), np.float32)  # zero in the place of NaN


def _shares(profiles: Profiles) -> Iterator[Profiles]:
    """Yield the profiles scaled to a sum of 1, some columns at a time."""
    totals = profiles.sum(axis=1, keepdims=True)
    totals[totals == 0] = 1
    for columns in np.array_split(profiles, math.ceil(profiles.size / _AT_ONCE), axis=1):
        yield columns / totals


def _margin(profiles: Profiles) -> float:
    """Return the relative margin, from the profiles' contrast: their median L1 distance from equal shares.

    Adam gives every weight a step of about the same size. That evens out all profiles, and a trigger's columns with them.
    """
    distances = sum(np.abs(shares - 1 / profiles.shape[1]).sum(axis=1) for shares in _shares(profiles))
    contrast = float(np.median(distances))
    return min(_LEAST_MARGIN + _MARGIN_GROWTH * contrast**2, _MOST_MARGIN)


def novelty(profiles: Profiles, trim: int) -> npt.NDArray[np.float64]:
    """Return how far each profile exceeds what the others allow, shape (m,). At most ``trim`` values are above 1.

    The rows need not sum to 1. The excess is the part of the Kullback-Leibler divergence that lies above the allowance, so a
    few new columns outweigh many busier ones. Where most nodes have changed nothing, as in an embedding, nobody stands out.
    """
    m = len(profiles)
    if np.count_nonzero(profiles.any(axis=1)) <= max(trim, m / 2):
        return np.zeros(m)
    mean_share = 1 / profiles.shape[1]
    margin = _margin(profiles)
    excess = np.zeros(m)
    for shares in _shares(profiles):
        allowance = (1 + margin) * np.sort(shares, axis=0)[-1 - trim] + _FLOOR * mean_share
        ratios = np.maximum(shares / allowance, 1)
        excess += np.einsum("ic,ic->i", shares, np.log(ratios))
    chance = _CHANCE * mean_share * margin / _MOST_MARGIN
    return np.asarray(excess / (chance + _USUAL * np.sort(excess)[-1 - trim]))

"""Zero padding: the rows and columns that a node returns as zeros because it trains a smaller model, such as a lower rank.

As an update, padding is as large as the weights. Its quantisation error would swamp the training, and the defence would clip
it. So it travels as a mask beside the update.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.coding.values import Values
from flwr_robustcomp.compressors.packing.exact import is_non_negative, is_replaced

__all__ = ["PADDING_MARGIN", "Padding", "is_weight_matrix", "padded_entries", "padding_of"]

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

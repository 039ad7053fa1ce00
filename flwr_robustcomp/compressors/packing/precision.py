"""Recognise a node that keeps its weights in half precision, although the model travels in a wider dtype."""

from __future__ import annotations

import numpy as np

from flwr_robustcomp.compressors.arraywise.folding import sampled_places
from flwr_robustcomp.compressors.coding.values import Values, narrowed

__all__ = ["as_loaded"]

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

"""Conversion of an optimiser's moments. Up to 0.3.0, this package's own step stood in for FedAvgM, FedAdam and the like."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.packing.layout import Layout

_STEP = "robustcomp.step"


def with_flowers_moments(state: RecordDict, carried: Collection[str], model: ArrayRecord, layout: Layout) -> RecordDict:
    """Return a strategy's state with the moments of our step as the ``carried`` attributes of Flower's optimiser.

    The moments are flat vectors in the model's ``layout``. A state without such moments is returned as it is.
    """
    flat = state.array_records.get(_STEP, ArrayRecord())

    def by_array(name: str, sign: int = 1) -> dict[str, Any]:
        vector = sign * wire.read_dense(flat[name], (layout.dim,)).numpy()
        arrays = {key: np.zeros(array.shape, vector.dtype) for key, array in model.items()}
        return arrays | {slot.name: vector[slot.start : slot.stop].reshape(slot.sides) for slot in layout.compressed}

    if "m_t" in carried and flat.keys() == {"first", "second"}:
        # Flower's update is the new model minus the old one, and ours is the opposite.
        moments = {"m_t": _record(by_array("first", -1)), "v_t": _record(by_array("second"))}
    elif "momentum_vector" in carried and flat.keys() == {"momentum"}:
        by_position = {str(position): array for position, array in enumerate(by_array("momentum").values())}
        moments = {"momentum_vector": _record(by_position), "current_arrays": model}
    else:
        return state
    return RecordDict({**state, **moments, _STEP: ArrayRecord()})


def _record(arrays: dict[str, Any]) -> ArrayRecord:
    return ArrayRecord({name: Array(array) for name, array in arrays.items()})

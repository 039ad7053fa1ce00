"""Access to the state of Flower's server optimisers (FedAvgM, FedAdam, FedYogi and FedAdagrad), in both APIs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord
from torch import Tensor

from flwr_robustcomp.compressors.packing.layout import from_floats, to_floats
from flwr_robustcomp.wire.flower import Parameters, parameters_to_ndarrays
from flwr_robustcomp.wire.npy import each_stored, record_of

__all__ = ["Pin", "follow", "hold"]

_MODELS = ("current_arrays", "current_weights", "initial_parameters")
_MOMENTA = ("m_t", "momentum_vector")


class Pin(NamedTuple):
    """The entries of an array whose next values the server has decided, and those values."""

    mask: Tensor
    values: Tensor


def hold(optimiser: Any, names: Sequence[str], pins: Mapping[str, Pin]) -> None:
    """Move an optimiser to the pinned values and clear their momentum, so that replies with these values leave them there.

    ``names`` lists all arrays of the model, in order.
    """
    model = next(name for name in _MODELS if hasattr(optimiser, name))
    for attribute in (model, *_MOMENTA) if pins else ():
        if state := getattr(optimiser, attribute, None):
            arrays = _arrays_in(state, names)
            for name in pins.keys() & arrays.keys():
                mask, values = pins[name]
                arrays[name] = _pinned(arrays[name], mask.numpy(), values.numpy() if attribute == model else 0)
            setattr(optimiser, attribute, _in_form_of(state, arrays))


def _pinned(array: npt.NDArray[Any], mask: npt.NDArray[np.bool_], values: npt.ArrayLike) -> npt.NDArray[Any]:
    """Return an array with these values under the mask. Both refer to the real pairs of a complex array."""
    if np.iscomplexobj(array):
        return from_floats(np.where(mask, values, to_floats(array)), "complex128").astype(array.dtype)
    return np.where(mask, values, array)


def follow(optimiser: Any, returned: ArrayRecord, finished: ArrayRecord) -> None:
    """Let an optimiser go on from the ``finished`` model, unless it keeps another iterate than the one that it ``returned``."""
    attribute = next(name for name in _MODELS if hasattr(optimiser, name))
    state = getattr(optimiser, attribute)
    iterate = _arrays_in(state, [*returned])
    if all(np.array_equal(iterate[name], array.numpy(), equal_nan=True) for name, array in returned.items()):
        setattr(optimiser, attribute, _in_form_of(state, {name: array.numpy() for name, array in finished.items()}))


def _arrays_in(state: Any, names: Sequence[str]) -> dict[str, Any]:
    if isinstance(state, ArrayRecord):
        return {name: array.numpy() for name, array in state.items()}
    if isinstance(state, dict):
        return dict(state)
    return dict(zip(names, state if isinstance(state, list) else parameters_to_ndarrays(state), strict=True))


def _in_form_of(state: Any, arrays: dict[str, Any]) -> Any:
    if not isinstance(state, ArrayRecord | Parameters):
        return arrays if isinstance(state, dict) else list(arrays.values())
    record = record_of((name, Array(array)) for name, array in arrays.items())
    return record if isinstance(state, ArrayRecord) else Parameters(list(each_stored(record)), state.tensor_type)

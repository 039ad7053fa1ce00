"""The state of Flower's strategies: their optimisers' moments, and what a checkpoint keeps of them."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedXgbBagging, FedXgbCyclic, Strategy
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp.compressors.packing.layout import COMPLEX, from_floats, to_floats
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.flower.builtin import carried_by, flower_ancestors, layers_of
from flwr_robustcomp.strategies.flower.private import PRIVATE
from flwr_robustcomp.strategies.state import Arrays, Entry, Tensors
from flwr_robustcomp.wire.flower import Parameters, parameters_to_ndarrays
from flwr_robustcomp.wire.npy import each_stored, record_of
from flwr_robustcomp.wire.privacy import SPENT_RECORD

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


CLIP_RECORD = "robustcomp.clipping-norm"
"""Name of the checkpoint's ConfigRecord with the current norm of adaptive clipping."""

_CLIPPING_NORM = Entry(CLIP_RECORD, "norm")


@runtime_checkable
class Stateful(Protocol):
    """A strategy whose state can be saved in a checkpoint and restored."""

    def state(self) -> RecordDict:
        """Return the state that carries over to the next round."""
        ...

    def restore(self, state: RecordDict) -> None:
        """Restore the result of `state`."""
        ...


def stateful(strategy: Strategy) -> Stateful:
    """Return the strategy if it is `Stateful`, else an adapter for a Flower strategy; `ConfigurationError` if there is none."""
    if isinstance(strategy, Stateful):
        return strategy
    is_known = isinstance(strategy, FedAvg) or isinstance(vars(strategy).get("strategy"), Strategy)
    if not is_known or isinstance(strategy, FedXgbBagging | FedXgbCyclic):
        allowed = "with state() and restore(), or a descendant of FedAvg that averages arrays"
        raise ConfigurationError(f"strategy must be one {allowed}, got {type(strategy).__name__}")
    return _Flowers(strategy)


def check_state(strategy: Strategy, state: RecordDict, model: ArrayRecord) -> None:
    """Raise `ConfigurationError` if a saved state does not fit the model. Skip custom strategies that lack ``check_state``."""
    asked = strategy if hasattr(strategy, "check_state") else stateful(strategy)
    if (check := getattr(asked, "check_state", None)) is not None:
        check(state, model)


def has_foreign_moments(strategy: Strategy, state: RecordDict) -> bool:
    """Whether a saved state holds the moments of an optimiser of Flower's that this strategy does not have."""
    carried = {name for layer in layers_of(strategy) for name in carried_by(layer)}
    return any(state.get(name) and name not in carried for name in ("m_t", "momentum_vector"))


class _Flowers:
    """Saves and restores a Flower strategy's state: optimiser arrays, clipping norm, privacy accountant, wrapped strategy."""

    def __init__(self, strategy: Any) -> None:
        self._strategy = strategy
        self._inner = next(iter(layers_of(strategy)[1:]), None)
        self._adaptive = any("Adaptive" in name for name in flower_ancestors(strategy))
        self._accountant = getattr(strategy, "accountant", None) if isinstance(strategy, PRIVATE) else None

    def state(self) -> RecordDict:
        state = RecordDict({} if self._inner is None else dict(stateful(self._inner).state()))
        for name in carried_by(self._strategy):
            if isinstance(value := getattr(self._strategy, name), ArrayRecord):
                state[name] = value
            elif value is not None:
                named = value.items() if isinstance(value, dict) else enumerate(value)
                state[name] = ArrayRecord({str(key): Array(np.asarray(array)) for key, array in named})
        if self._adaptive:
            _CLIPPING_NORM.write(state, float(self._strategy.clipping_norm))
        if self._accountant is not None:
            try:
                state[SPENT_RECORD] = ConfigRecord({"accountant": json.dumps(self._accountant.state_dict())})
            except (AttributeError, TypeError, ValueError) as error:
                raise ConfigurationError(f"accountant must have a state_dict() that JSON can hold, got {error}") from error
        return state

    def restore(self, state: RecordDict) -> None:
        if self._inner is not None:
            stateful(self._inner).restore(state)
        carried = {name: _value(name, Arrays(name).read(state)) for name in carried_by(self._strategy)}
        for name, value in carried.items():
            setattr(self._strategy, name, value)
        if self._adaptive:
            norm = _CLIPPING_NORM.read(state)
            require(isinstance(norm, float) and 0 < norm < math.inf, f"{CLIP_RECORD}.norm", norm, "a positive number")
            self._strategy.clipping_norm = norm
        if self._accountant is not None:
            # A round that was skipped or interrupted has left its event, and Flower would refuse to repeat it.
            vars(self._strategy).get("_pending_events", {}).clear()
            try:
                self._accountant.load_state_dict(json.loads(str(state.config_records[SPENT_RECORD]["accountant"])))
            except (KeyError, TypeError, ValueError) as error:
                raise ConfigurationError(f"{SPENT_RECORD} must hold the state of this accountant, got {error}") from error

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        if self._inner is not None:
            check_state(self._inner, state, model)
        for name in filter(state.__contains__, carried_by(self._strategy)):
            _check_carried(name, Tensors(name, wire.float_tensors).read(state), model)


def _value(name: str, record: ArrayRecord | None) -> Any:
    """Convert a checkpoint's ArrayRecord to the type that Flower's server optimiser uses for its attribute ``name``."""
    if record is None or name == "current_arrays":
        return record
    return record.to_numpy_ndarrays() if name == "momentum_vector" else {key: array.numpy() for key, array in record.items()}


def _check_carried(name: str, carried: dict[str, Tensor], arrays: ArrayRecord) -> None:
    """Raise `ConfigurationError` unless an optimiser's arrays have the model's names and shapes, and valid values."""
    model = wire.shared_tensors(arrays)
    app_dtypes = wire.npy.shared_model(arrays).app_dtypes
    # FedAvgM's arrays are matched with the model's by position; its momentum is a list, saved under indices.
    names = [str(i) for i in range(len(model))] if name == "momentum_vector" else list(model)
    shapes = {key: array.shape for key, array in zip(names, model.values(), strict=True)}
    if difference := array_differences(shapes, {key: array.shape for key, array in carried.items()}):
        raise ConfigurationError(f"{name!r} must have the model's arrays, but it {difference}")
    require(name in ("m_t", "v_t") or list(carried) == names, f"the order of {name!r}", "another", "the model's")
    for key, array in zip(names, model.values(), strict=True):
        label = f"array {key!r} of {name!r}"
        values = carried[key][array.isfinite()]  # the moments of a constant -inf are NaN
        require(bool(values.isfinite().all()), label, "NaN or inf", "finite")
        is_real_variance = name == "v_t" and app_dtypes.get(key) not in COMPLEX  # Flower squares no moduli
        require(not is_real_variance or bool((values >= 0).all()), label, "a negative entry", "at least 0")

"""Serialisation of the Python values that an app keeps between rounds, as JSON plus arrays, without pickle."""

from __future__ import annotations

import base64
import inspect
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp import wire
from flwr_robustcomp.strategies.flower.variables import is_of_the_app

__all__ = ["decode", "encode", "is_stateless"]

_MAPPINGS = {
    kind.__name__: kind
    for kind in (dict, OrderedDict, Counter, defaultdict, ArrayRecord, ConfigRecord, MetricRecord, RecordDict)
}
_COLLECTIONS = {kind.__name__: kind for kind in (list, deque, set, tuple, frozenset)}


def is_stateless(value: object) -> bool:
    """Whether a value is code, a Grid or a strategy, which a resumed run has anew or restores by itself."""
    return inspect.isroutine(value) or isinstance(value, type | Grid | Strategy)


def encode(value: Any, add: Callable[[Array], str]) -> Any:
    """Return a value as JSON: a scalar, or ``[kind, content]``. ``add`` stores an Array and returns its name.

    Raises TypeError for a value that `decode` could not give back. That includes random generators, because noise that is
    drawn twice can be subtracted.
    """
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if kind is bytes:
        return ["bytes", base64.b64encode(value).decode("ascii")]
    if isinstance(value, Path):
        return ["path", str(value)]
    if isinstance(value, Array):
        return ["array", add(value)]
    if isinstance(value, torch.Tensor):
        return ["tensor", [add(wire.to_array(value.detach().cpu())), str(value.device)]]
    if (kind is np.ndarray or isinstance(value, np.generic)) and not value.dtype.hasobject:
        return ["ndarray" if kind is np.ndarray else "scalar", add(Array(np.asarray(value)))]
    if kind in _MAPPINGS.values():
        return [kind.__name__, [[encode(key, add), encode(item, add)] for key, item in value.items()]]
    if kind in _COLLECTIONS.values():
        return [kind.__name__, [encode(item, add) for item in value]]
    if is_stateless(value):
        return ["stateless", None]
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return ["state_dict", [kind.__name__, encode(value.state_dict(), add)]]
    if kind is SimpleNamespace or _is_plain_class(kind):
        return ["object", [kind.__name__, encode(vars(value), add)]]
    raise TypeError(f"a checkpoint cannot hold a {kind.__name__}")


def _is_plain_class(kind: type) -> bool:
    """Whether a class and its bases are the app's own, and keep all state in ``__dict__``."""
    return kind is not object and all(is_of_the_app(base) and "__slots__" not in vars(base) for base in kind.__mro__[:-1])


def decode(encoded: Any, current: Any, arrays: Mapping[str, Array]) -> Any:
    """Return the value that `encode` was given. If it fits into ``current``, that is changed in place, so aliases follow.

    Raises TypeError for an object that only the app can construct, unless ``current`` is one.
    """
    if not isinstance(encoded, list):
        return encoded
    kind, content = encoded
    if kind in _MAPPINGS:
        return _mapping(_MAPPINGS[kind], content, current, arrays)
    if kind in _COLLECTIONS:
        return _collection(_COLLECTIONS[kind], content, current, arrays)
    match kind:
        case "bytes":
            return base64.b64decode(content, validate=True)
        case "path":
            return Path(content)
        case "array":
            return arrays[content]
        case "ndarray":
            return arrays[content].numpy().copy()
        case "scalar":
            return arrays[content].numpy()[()]
        case "tensor":
            name, device = content
            return _tensor(wire.read_dense(arrays[name]).to(device), current)
        case "stateless":
            return current
    class_name, state = content
    if type(current).__name__ != class_name:
        raise TypeError(f"a checkpoint cannot construct a {class_name}")
    if kind == "state_dict":
        current.load_state_dict(decode(state, None, arrays))
    else:
        decode(state, vars(current), arrays)
    return current


def _mapping(kind: type[Any], pairs: list[Any], current: Any, arrays: Mapping[str, Array]) -> Any:
    if kind is defaultdict and type(current) is not defaultdict:
        raise TypeError("a checkpoint cannot construct a defaultdict")
    mapping = current if type(current) is kind else kind()
    items = {}
    for encoded_key, encoded_item in pairs:
        key = decode(encoded_key, None, arrays)
        items[key] = decode(encoded_item, mapping[key] if kind is defaultdict else mapping.get(key), arrays)
    mapping.clear()
    mapping.update(items)
    return mapping


def _collection(kind: type[Any], content: list[Any], current: Any, arrays: Mapping[str, Array]) -> Any:
    former = dict(enumerate(current)) if type(current) is kind and kind not in (set, frozenset) else {}
    items = [decode(item, former.get(index), arrays) for index, item in enumerate(content)]
    if type(current) is kind and kind in (list, deque):
        current.clear()
        current.extend(items)
        return current
    if kind is deque:  # its maxlen is the app's to choose
        raise TypeError("a checkpoint cannot construct a deque")
    return kind(items)


@torch.no_grad()
def _tensor(saved: torch.Tensor, current: object) -> torch.Tensor:
    """Fill a parameter in place, since an optimiser may hold it."""
    if isinstance(current, torch.Tensor) and current.requires_grad and current.shape == saved.shape:
        return current.copy_(saved)
    return saved

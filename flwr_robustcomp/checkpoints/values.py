"""Serialisation of the Python values that an app keeps between rounds, as JSON plus arrays, without pickle."""

from __future__ import annotations

import base64
import functools
import inspect
import sys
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
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from flwr_robustcomp import wire
from flwr_robustcomp.strategies.flower.variables import is_of_the_app

__all__ = ["decode", "encode", "is_stateless"]

_MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}
_COLLECTIONS = {kind.__name__: kind for kind in (list, set, tuple, frozenset)}
_FACTORIES = {kind.__name__: kind for kind in (int, float, list, dict, set)}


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
    if kind is deque:
        return ["deque", [value.maxlen, encode(list(value), add)]]
    if kind is defaultdict:
        factory = value.default_factory.__name__ if value.default_factory in _FACTORIES.values() else None
        return ["defaultdict", [factory, encode(dict(value), add)]]
    if is_stateless(value):
        return ["stateless", None]
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return ["state_dict", [kind.__name__, encode(value.state_dict(), add), encode(_driven_by(value), add)]]
    if _is_plain_class(kind):
        return ["object", [kind.__module__, kind.__qualname__, encode(vars(value), add)]]
    raise TypeError(f"a checkpoint cannot hold a {kind.__name__}")


def _driven_by(value: object) -> list[Any]:
    """Return what an object changes without having it in its ``state_dict``."""
    if isinstance(value, LRScheduler):
        return [value.optimizer]
    if isinstance(value, Optimizer):
        return [parameter for group in value.param_groups for parameter in group["params"]]
    return []


def _is_plain_class(kind: type) -> bool:
    """Whether a class and its bases are the app's own, and keep all state in ``__dict__``."""
    if kind is SimpleNamespace:
        return True
    return kind is not object and all(is_of_the_app(base) and "__slots__" not in vars(base) for base in kind.__mro__[:-1])


def decode(encoded: Any, current: Any, arrays: Mapping[str, Array]) -> Any:
    """Return the value that `encode` was given. If it fits into ``current``, that is changed in place, so aliases follow.

    Raises TypeError for an object that only the app can construct, unless ``current`` is one.
    """
    if not isinstance(encoded, list):
        return encoded
    kind, content = encoded
    if kind in _MAPPINGS:
        return _mapping(current if type(current) is _MAPPINGS[kind] else _MAPPINGS[kind](), content, arrays)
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
        case "deque":
            maxlen, items = content
            return _refilled(current, deque(decode(items, None, arrays), maxlen))
        case "defaultdict":
            factory, items = content
            return _default_dict(factory, items, current, arrays)
        case "state_dict":
            name, state, driven = content
            return _loaded(name, state, driven, current, arrays)
        case "object":
            module, name, attributes = content
            instance = current if type(current).__qualname__ == name else _blank(module, name)
            decode(attributes, vars(instance), arrays)
            return instance
        case "stateless":
            return current
    raise TypeError(f"a checkpoint cannot hold a {kind}")


def _mapping(mapping: Any, pairs: list[Any], arrays: Mapping[str, Array]) -> Any:
    items = {}
    for encoded_key, encoded_item in pairs:
        key = decode(encoded_key, None, arrays)
        current = mapping[key] if isinstance(mapping, defaultdict) else mapping.get(key)
        items[key] = decode(encoded_item, current, arrays)
    mapping.clear()
    mapping.update(items)
    return mapping


def _default_dict(factory: str | None, items: list[Any], current: Any, arrays: Mapping[str, Array]) -> Any:
    if type(current) is not defaultdict:
        if factory is None:
            raise TypeError("a checkpoint cannot construct a defaultdict with that factory")
        current = defaultdict(_FACTORIES[factory])
    return _mapping(current, items[1], arrays)


def _collection(kind: type[Any], content: list[Any], current: Any, arrays: Mapping[str, Array]) -> Any:
    former = dict(enumerate(current)) if isinstance(current, list | tuple) else {}
    return _refilled(current, kind(decode(item, former.get(index), arrays) for index, item in enumerate(content)))


def _refilled(current: Any, saved: Any) -> Any:
    if type(current) is not type(saved) or not isinstance(saved, list | deque):
        return saved
    current.clear()
    current.extend(saved)
    return current


@torch.no_grad()
def _loaded(name: str, state: Any, driven: Any, current: Any, arrays: Mapping[str, Array]) -> Any:
    if type(current).__name__ != name:
        raise TypeError(f"a checkpoint cannot construct a {name}")
    current.load_state_dict(decode(state, None, arrays))
    for part, saved in zip(_driven_by(current), decode(driven, _driven_by(current), arrays), strict=True):
        if isinstance(part, torch.Tensor):
            part.copy_(saved)
    return current


def _blank(module: str, name: str) -> object:
    """Return an empty instance of a plain class that the app has imported. None of its code runs."""
    kind: Any = functools.reduce(lambda owner, part: getattr(owner, part, None), name.split("."), sys.modules.get(module))
    if not isinstance(kind, type) or not _is_plain_class(kind):
        raise TypeError(f"a checkpoint cannot construct a {name}")
    return SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)


@torch.no_grad()
def _tensor(saved: torch.Tensor, current: object) -> torch.Tensor:
    """Fill a parameter in place, since an optimiser may hold it."""
    if isinstance(current, torch.Tensor) and current.requires_grad and current.shape == saved.shape:
        return current.copy_(saved)
    return saved

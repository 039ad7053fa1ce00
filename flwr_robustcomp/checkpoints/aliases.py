"""The graph of the app's mutable objects, by which a checkpoint keeps what is shared and what is not."""

from __future__ import annotations

import inspect
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy
from torch.nn import Module, Parameter
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from flwr_robustcomp.strategies.flower.builtin import is_of_the_app
from flwr_robustcomp.strategies.flower.hooks import is_hook

__all__ = [
    "MAPPINGS",
    "Origins",
    "driven_by",
    "has_state_dict",
    "is_mutable",
    "is_plain_class",
    "is_stateless",
    "memory_of",
    "references",
]

MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}
"""The mappings that a checkpoint constructs without arguments, by name."""

_MUTABLE = frozenset({*MAPPINGS.values(), defaultdict, list, set, deque, np.ndarray, torch.UntypedStorage})
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})


def is_stateless(value: object) -> bool:
    """Whether a value is code, a Grid or a strategy, which a resumed run has anew or restores by itself."""
    return inspect.isroutine(value) or isinstance(value, type | Grid | Strategy) or is_hook(value)


def has_state_dict(value: object) -> bool:
    """Whether an object saves and loads its own state, as torch's do."""
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def is_plain_class(kind: type) -> bool:
    """Whether a class and its bases are the app's own, and keep all state in ``__dict__``."""
    if kind is SimpleNamespace:
        return True
    return kind is not object and all(is_of_the_app(base) and "__slots__" not in vars(base) for base in kind.__mro__[:-1])


def is_mutable(value: object) -> bool:
    """Whether a checkpoint holds a value with its identity, because a change to it shows under all its names."""
    if type(value) in _MUTABLE or isinstance(value, torch.Tensor):
        return True
    return type(value) not in _SCALARS and not is_stateless(value) and (has_state_dict(value) or is_plain_class(type(value)))


def driven_by(value: object) -> list[Any]:
    """Return what an object changes without having it in its ``state_dict``."""
    if isinstance(value, LRScheduler):
        return [value.optimizer]
    if isinstance(value, Optimizer):
        return [parameter for group in value.param_groups for parameter in group["params"]]
    return []


def memory_of(value: Any) -> Any:
    """Return a tensor's storage, or the contiguous array of which a NumPy array is a view; otherwise None."""
    if type(value) in (torch.Tensor, Parameter) and value.layout == torch.strided:
        return value.untyped_storage()
    if type(value) is np.ndarray and type(value.base) is np.ndarray and value.base.flags.forc:
        return value.base
    return None


def _parts_of(value: Any) -> Mapping[Any, Any]:
    if (memory := memory_of(value)) is not None:
        return {"memory": memory}
    if type(value) in (list, tuple, deque):
        return dict(enumerate(value))
    if type(value) in (defaultdict, *MAPPINGS.values()):
        return dict(value.items())
    if isinstance(value, Module):
        return dict((*value.named_children(), *value.named_parameters(recurse=False), *value.named_buffers(recurse=False)))
    if has_state_dict(value):
        return dict(enumerate(driven_by(value)))
    return vars(value) if is_plain_class(type(value)) else {}


def references(variables: Mapping[str, object]) -> Iterator[tuple[str, Any]]:
    """Yield each reference to a mutable object that the variables reach, with its path, as ``strategy.models[0]``."""
    pending = deque(variables.items())
    seen: set[int] = set()
    while pending:
        path, value = pending.popleft()
        if is_mutable(value):
            yield path, value
        elif type(value) is not tuple:
            continue
        if id(value) not in seen:
            seen.add(id(value))
            pending.extend((f"{path}[{key!r}]", part) for key, part in _parts_of(value).items() if type(part) not in _SCALARS)


class Origins:
    """The objects that the app held before its first round, each with its path at that time.

    A resumed app builds them anew, and may also hold them where no checkpoint looks. So exactly these are restored in place.
    """

    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}
        self._paths: dict[int, str] = {}

    def add(self, variables: Mapping[str, object]) -> None:
        """Note what these variables hold now. An object keeps the first path that it was found at."""
        for path, value in references(variables):
            self.objects[path] = value
            if self.path_of(value) is None:
                self._paths[id(value)] = path

    def path_of(self, value: object) -> str | None:
        """Return an object's path; None if the run has made it."""
        path = self._paths.get(id(value))
        return path if path is not None and self.objects[path] is value else None

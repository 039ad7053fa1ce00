"""`Variables`, a snapshot of the state that the app's code can reach, so that attackers can run it unnoticed."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import Strategy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from flwr_robustcomp.randomness import rewinder
from flwr_robustcomp.strategies.flower.builtin import is_local, is_of_the_app
from flwr_robustcomp.wire.flower import OldApiStrategy


class Traced:
    """Base class of this package's objects through which `Variables` finds the app's code."""


_RECORDS = (ArrayRecord, MetricRecord, ConfigRecord, RecordDict)
_HOLDERS = (Strategy, OldApiStrategy, ClientApp, Traced, SimpleNamespace, *_RECORDS, torch.nn.Module, Optimizer, LRScheduler)
"""The classes besides the app's own whose attributes are restored."""


class Variables:
    """A snapshot of the variables that the app's functions and classes in ``code`` can reach.

    These are globals, closures, default arguments and class attributes, and what they hold: containers, the app's own objects,
    generators, torch's modules and optimisers, and arrays of up to ``largest`` entries. Larger arrays are taken to be data.
    Other libraries' objects are left alone, because their own threads may be using them.
    """

    def __init__(self, code: Iterable[object], largest: int = 0) -> None:
        self._largest = largest
        self._undo: list[Callable[[], object]] = []
        seen: dict[int, object] = {}
        pending = list(code)
        while pending:
            if id(value := pending.pop()) not in seen and type(value) not in (str, int, float):
                seen[id(value)] = value
                pending += self._note(value)

    def restore(self) -> None:
        """Set every variable back to what it was."""
        for undo in self._undo:
            undo()

    def _note(self, value: Any) -> Iterable[object]:
        """Remember how to restore one value; return the values that it refers to."""
        if isinstance(value, dict | list | set | deque):
            self._undo.append(functools.partial(_refill, value, copy.copy(value)))
            return value.values() if isinstance(value, dict) else value
        if isinstance(value, CellType):
            with contextlib.suppress(ValueError):  # not assigned yet
                self._undo.append(functools.partial(setattr, value, "cell_contents", value.cell_contents))
                return [value.cell_contents]
        if (rewind := rewinder(value)) is not None:
            self._undo.append(rewind)
        if isinstance(value, np.ndarray) and value.flags.writeable and value.size <= self._largest:
            self._undo.append(functools.partial(np.copyto, value, value.copy()))
        if isinstance(value, torch.Tensor) and _is_plain(value) and value.numel() <= self._largest:
            self._undo.append(functools.partial(_reset_tensor, value, value.detach(), value.detach().clone(), value.grad))
            return [value.grad]
        if isinstance(value, FunctionType) and is_of_the_app(value):
            return [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value), *self._globals(value)]
        if isinstance(value, type) and is_of_the_app(value):
            self._undo.append(functools.partial(_reset_class, value, dict(vars(value))))
            return [*value.__bases__, *vars(value).values()]
        return _parts(value)

    def _globals(self, function: FunctionType) -> Iterator[object]:
        """Note and yield the globals that a function names, in its own module and in the app's modules that it uses."""
        names = set(_names(function.__code__))
        modules = (function.__globals__.get(name) for name in names)
        for space in (function.__globals__, *(vars(m) for m in modules if isinstance(m, ModuleType) and is_local(m))):
            named = {name: space[name] for name in names & space.keys()}
            self._undo.append(functools.partial(space.update, named))
            yield from named.values()


def _parts(value: Any) -> Iterable[object]:
    if isinstance(value, tuple):
        return value
    if isinstance(value, MethodType | classmethod | staticmethod):
        return value.__func__, getattr(value, "__self__", None)
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if isinstance(value, FunctionType):  # a library's decorator may hold the app's function
        return value.__closure__ or ()
    if isinstance(value, _HOLDERS) or is_of_the_app(type(value)):
        return type(value), getattr(value, "__dict__", None)
    return ()


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names(inner)


def _refill(container: Any, before: Any) -> None:
    if _identities(container) != _identities(before):  # else a loop of the app's may be running over it
        container.clear()
        (container.update if isinstance(container, dict | set) else container.extend)(before)


def _identities(container: Any) -> Collection[int]:
    if isinstance(container, dict):
        return [*map(id, container), *map(id, container.values())]
    return set(map(id, container)) if isinstance(container, set) else list(map(id, container))


def _is_plain(tensor: torch.Tensor) -> bool:
    lazy = isinstance(tensor, torch.nn.UninitializedParameter | torch.nn.UninitializedBuffer)
    return not (lazy or tensor.is_meta or tensor.is_inference()) and tensor.is_leaf and tensor.layout == torch.strided


@torch.no_grad()
def _reset_tensor(tensor: torch.Tensor, view: torch.Tensor, values: torch.Tensor, grad: torch.Tensor | None) -> None:
    """Point a tensor at its former memory (``view``) and refill that. One that was cast or moved keeps its new type."""
    if not torch.equal(view, values):
        view.copy_(values)
    if not tensor.is_set_to(view := view.to(tensor)):
        tensor.set_(view)  # type: ignore[call-overload]
    tensor.grad = None if grad is None else grad.to(tensor)


def _reset_class(cls: type, before: dict[str, object]) -> None:
    for name in vars(cls).keys() - before.keys():
        delattr(cls, name)
    for name, value in before.items():
        if vars(cls).get(name) is not value:
            setattr(cls, name, value)

"""The parts of `Protected` that are the same in both of Flower's APIs."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.defended import Defended

__all__ = ["Facade", "WayLog", "inherited"]


class Facade:
    """Stands for a user's strategy. Attributes are that strategy's, and else those of its defence."""

    strategy: Any
    defence: CompressedStrategy

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the strategy, or of the defence."""
        if name.startswith("__") or "defence" not in vars(self):  # copying and unpickling ask an object that has nothing yet
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._owner(name), name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute where it is read."""
        if name in vars(self) or hasattr(type(self), name):
            object.__setattr__(self, name, value)
        else:
            setattr(self._owner(name), name, value)

    def _owner(self, name: str) -> object:
        return self.defence if not hasattr(self.strategy, name) and hasattr(self.defence, name) else self.strategy


@contextlib.contextmanager
def inherited(strategy: object, base: type, name: str, method: Callable[..., Any]) -> Iterator[None]:
    """Let ``super().<name>(...)`` reach ``method`` where it would reach that of ``base``, for this object alone.

    For the time of the block, the object gets a class with one more ancestor, just below ``base``. A strategy that does not
    derive from ``base`` is left alone.
    """
    original: Any = type(strategy)
    if not isinstance(strategy, base):
        yield
        return
    strategy.__class__ = _intercepting(original, base, name)
    vars(strategy)[_METHOD] = method
    try:
        yield
    finally:
        strategy.__class__ = original
        vars(strategy).pop(_METHOD, None)


_METHOD = "_robustcomp_inherited"


@functools.lru_cache(maxsize=16)
def _intercepting(cls: type, base: type, name: str) -> type:
    def call(self: object, *args: Any, **options: Any) -> Any:
        method = vars(self).get(_METHOD) or getattr(super(below, self), name)  # a copy may outlive the block
        return method(*args, **options)

    below: Any = type(base.__name__, (base,), {name: call})
    return below if cls is base else type(cls.__name__, (cls, below), {"__module__": cls.__module__})


class WayLog:
    """Says whether rounds stay packed: in the first one, and whenever that changes."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._decoded: bool | None = None

    def note(self, defended: Defended) -> None:
        """Take a round that the strategy has aggregated."""
        decoded = defended.decoded
        if self._decoded is None and any(update.weight != defended.sizes[update.node_id] for update in defended.updates):
            LOG.info("\t> %s gets the defence's weights as example counts; a roster declares the true ones", self._name)
        if decoded != self._decoded and decoded:
            LOG.info("\t> %s reads or changes the replies, so it gets them dense, after the defence", self._name)
        elif decoded != self._decoded:
            LOG.info("\t> %s does not read the replies' arrays, so the round stays packed", self._name)
        self._decoded = decoded

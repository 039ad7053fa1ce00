"""Proxies ("twins") that run a strategy's methods with some attributes overridden, without patching the strategy.

A twin is an instance of a subclass that shares the original's ``__dict__``. The original keeps its class and stays picklable.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

__all__ = ["Inherited", "flower_class", "twin"]

T = TypeVar("T")
Inherited = Mapping[tuple[type, str], Callable[..., Any]]


def flower_class(cls: type) -> type:
    """Return the first Flower class in a class's method resolution order."""
    return next(base for base in cls.__mro__ if base.__module__.startswith("flwr."))


def twin(original: T, attributes: Mapping[str, Any], inherited: Inherited | None = None) -> T:
    """Return a proxy that shares a Flower strategy's state, but overrides some attributes and inherited methods.

    Parameters
    ----------
    original : Strategy
        A strategy of either API.
    attributes : mapping
        Attribute values to override, by name.
    inherited : mapping of (type, str) to callable, optional
        Hooks by Flower class (nearest first) and method name. A hook runs instead of that class's method, and gets the bound
        method followed by the arguments.

    Examples
    --------
    >>> from flwr.serverapp.strategy import FedAvg
    >>> original = FedAvg()
    >>> other = twin(original, {"fraction_train": 0.5})
    >>> other.min_train_nodes = 7
    >>> other.fraction_train, original.fraction_train, original.min_train_nodes
    (0.5, 1.0, 7)
    """
    other: object = object.__new__(_twin_class(type(original), tuple(attributes), tuple(inherited or ())))  # type: ignore[arg-type]
    object.__setattr__(other, "__dict__", vars(original))
    object.__setattr__(other, "_twin", (original, attributes, inherited))
    return cast("T", other)


@functools.lru_cache(maxsize=64)
def _twin_class(cls: type, attributes: tuple[str, ...], inherited: tuple[tuple[type, str], ...]) -> type:
    def replaced(name: str) -> property:
        return property(lambda self: self._twin[1][name], lambda self, value: vars(self).update({name: value}))

    def slot(name: str) -> property:
        return property(lambda self: getattr(self._twin[0], name), lambda self, value: setattr(self._twin[0], name, value))

    def intercepting(base: type, name: str) -> type:
        def method(self: Any, *args: Any, **options: Any) -> Any:
            return self._twin[2][base, name](getattr(super(above, self), name), *args, **options)

        above: Any = type(base.__name__, (base,), {name: method})
        return cast("type", above)

    bases = [intercepting(base, name) for base, name in inherited]
    namespace = {
        "__module__": cls.__module__,
        "__slots__": ("_twin",),
        "__class__": property(lambda self: cls),
        "__reduce_ex__": lambda self, protocol: self._twin[0].__reduce_ex__(protocol),
        "__del__": lambda self: None,
        **{name: slot(name) for name, _ in inspect.getmembers_static(cls, inspect.ismemberdescriptor)},
        **{name: replaced(name) for name in attributes},
    }
    return type(cls.__name__, tuple(bases) if inherited and inherited[0][0] is cls else (cls, *bases), namespace)

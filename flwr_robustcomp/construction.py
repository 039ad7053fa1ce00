"""Building and copying objects whose class may be the user's, apart from the global generators that draw privacy noise.

A constructor may seed those generators, and it runs more often than its author expects: `dataclasses.replace` calls it again,
and so may `copy.copy`. So every filter, stage, compressor, strategy or other part is built and copied within `constructing`.
"""

from __future__ import annotations

import copy
import dataclasses
from abc import ABC
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

from flwr_robustcomp.randomness import isolated_globals

T = TypeVar("T")

ANY_CLASS = object()
"""Stands for the classes that a deep copy or a pickle reaches, which may be the user's."""

_KNOWN_PACKAGES = frozenset({"builtins", "collections", "flwr", "flwr_robustcomp"})
"""Packages whose constructors leave the generators alone."""

_COPY_HOOKS = ("__new__", "__copy__", "__reduce__", "__reduce_ex__", "__getnewargs__", "__getstate__", "__setstate__")

_IS_ISOLATED = ContextVar("is_isolated", default=False)


def constructing(*factories: object) -> AbstractContextManager[None]:
    """Isolate the global generators if any of these classes, functions or import paths is the user's.

    Within another such context this does nothing, so the parts of one object draw one after another.
    """
    if _IS_ISOLATED.get() or all(map(_is_known, factories)):
        return nullcontext()
    return _isolated()


def constructed(factory: Callable[..., T], /, *args: Any, **options: Any) -> T:
    """Call a class or a function that builds an object."""
    with constructing(factory):
        return factory(*args, **options)


def replaced(part: T, /, **changes: Any) -> T:
    """Return a copy of a dataclass with some fields changed, as `dataclasses.replace` does."""
    with constructing(type(part)):
        return dataclasses.replace(part, **changes)  # type: ignore[type-var]


def copied(part: T) -> T:
    """Return a shallow copy, as `copy.copy` does."""
    cls = type(part)
    if all(getattr(cls, hook, None) is getattr(object, hook, None) for hook in _COPY_HOOKS):
        return copy.copy(part)  # which then runs no code of the class; compressors are copied for every reply
    with constructing(cls):
        return copy.copy(part)


def _is_known(factory: object) -> bool:
    """Whether a function, or a class with all its bases, comes from a known package. An import path does not."""
    for definition in getattr(factory, "__mro__", (factory,)):
        package = str(getattr(definition, "__module__", "")).partition(".")[0]
        if package not in _KNOWN_PACKAGES and definition is not ABC and definition is not Generic:
            return False
    return True


@contextmanager
def _isolated() -> Iterator[None]:
    token = _IS_ISOLATED.set(True)
    try:
        with isolated_globals("construction"):
            yield
    finally:
        _IS_ISOLATED.reset(token)

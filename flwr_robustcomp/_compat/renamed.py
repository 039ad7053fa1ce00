"""Class decorators that keep the old name of a renamed method or field working, without a warning."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar

from flwr_robustcomp._internal.signatures import signature_of

__all__ = ["Class", "on_subclass", "renamed_field", "renamed_method"]

Class = TypeVar("Class", bound=type)


def on_subclass(owner: Any, action: Callable[[type], None]) -> None:
    """Register ``action`` to be called with each new subclass of ``owner``, after its existing ``__init_subclass__``."""
    existing = vars(owner).get("__init_subclass__")

    def init_subclass(cls: Any, /, **options: Any) -> None:
        (existing.__get__(None, cls) if existing else super(owner, cls).__init_subclass__)(**options)
        action(cls)

    owner.__init_subclass__ = classmethod(init_subclass)


def renamed_method(old: str, new: str) -> Callable[[Class], Class]:
    """Return a class decorator that lets callers use, and subclasses override, a method under its old or its new name."""

    def mirror(cls: type) -> None:
        method = next(vars(base)[name] for base in cls.__mro__ for name in (new, old) if name in vars(base))
        for name in (old, new):
            if inspect.getattr_static(cls, name, None) is not method:
                setattr(cls, name, method)

    def decorate(owner: Any) -> Any:
        mirror(owner)
        on_subclass(owner, mirror)
        return owner

    return decorate


def renamed_field(old: str, new: str) -> Callable[[Class], Class]:
    """Return a class decorator that keeps the old name of a frozen dataclass's renamed field working.

    The old name can be read as an attribute, and passed as a keyword to the constructor and to ``dataclasses.replace``.
    """

    def decorate(owner: Any) -> Any:
        init = owner.__init__

        @functools.wraps(init)
        def init_by_either_name(self: Any, /, *args: Any, **fields: Any) -> None:
            if old in fields:
                fields[new] = fields.pop(old)
            init(self, *args, **fields)

        signature = signature_of(init)
        alias = inspect.Parameter(old, inspect.Parameter.KEYWORD_ONLY, default=None)
        vars(init_by_either_name)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), alias])
        owner.__init__ = init_by_either_name
        setattr(owner, old, property(attrgetter(new)))
        return owner

    return decorate

"""Temporary hooks on a strategy object, which leave its identity, its class and its pickles as they are."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from flwr_robustcomp._internal.signatures import signature_of


class Hooks:
    """A context in which calls to some of an object's methods, or callable attributes, go to other functions.

    The hooks are instance attributes. All of them are removed while one runs, so a hook can call what it stands for.

    Examples
    --------
    >>> from flwr.serverapp.strategy import FedAvg
    >>> strategy = FedAvg()
    >>> with Hooks(strategy, {"summary": lambda: "hooked"}):
    ...     strategy.summary()
    'hooked'
    >>> "summary" in vars(strategy)
    False
    """

    def __init__(self, target: object, functions: Mapping[str, Callable[..., Any]]) -> None:
        self._target, self._functions, self._active = target, dict(functions), False
        if functions.keys() - vars(target).keys():  # a copy must not get these attributes
            self._functions["__reduce_ex__"] = functools.partial(_reduced, target)

    def __enter__(self) -> None:
        vars(self._target).update({name: _Hook(self, name) for name in self._functions})
        self._active = True

    def __exit__(self, *error: object) -> None:
        attributes, self._active = vars(self._target), False
        for name in self._functions:
            if not isinstance(hook := attributes.get(name), _Hook):  # the object's own code has assigned to it
                continue
            if hook._of_instance:
                attributes[name] = hook.__wrapped__
            else:
                del attributes[name]

    @contextlib.contextmanager
    def _removed(self) -> Iterator[None]:
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()


class _Hook:
    """One hook. Outside its context, in a copy and in a pickle, it is what it stands for."""

    def __init__(self, context: Hooks, name: str) -> None:
        self._context, self._name, self._of_instance = context, name, name in vars(context._target)
        self.__wrapped__: Any = getattr(context._target, name, None)

    def __call__(self, *args: Any, **options: Any) -> Any:
        if not self._context._active:
            return self.__wrapped__(*args, **options)
        with self._context._removed():
            return self._context._functions[self._name](*args, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __reduce__(self) -> Any:
        return next, (iter([self.__wrapped__]),)


def is_hook(value: object) -> bool:
    """Whether an attribute's value is one that `Hooks` has set."""
    return isinstance(value, _Hook)


def with_names_of(original: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``function`` such that it also takes its arguments under the names that they have in ``original``."""

    def call(*args: Any, **options: Any) -> Any:
        if not options:
            return function(*args)
        bound = signature_of(original).bind(*args, **options)
        return function(*bound.args, **bound.kwargs)

    return call


def with_further(function: Any, args: tuple[Any, ...], options: Mapping[str, Any]) -> Any:
    """Return ``function`` with these arguments after those of each call; the function itself if there are none."""
    if not args and not options:
        return function
    return functools.wraps(function)(lambda *first: function(*first, *args, **options))


def _reduced(target: object, protocol: int) -> Any:
    """Reduce an object for pickling, with a copy of its attributes: the hooks are back before the pickler reads them."""

    def detached(part: Any) -> Any:
        return tuple(map(detached, part)) if type(part) is tuple else dict(part) if part is vars(target) else part

    return detached(target.__reduce_ex__(protocol))

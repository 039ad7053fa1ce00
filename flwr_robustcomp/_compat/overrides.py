"""Support for subclass overrides that were written before the base method gained parameters."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from flwr_robustcomp._compat.renamed import Class, on_subclass
from flwr_robustcomp._internal.signatures import signature_of

__all__ = ["GROWN", "grown_method"]

GROWN: dict[tuple[type, str], tuple[str, ...]] = {}
"""The parameters added since a release, by (class, method name). A test checks them against the released signatures."""


def grown_method(name: str, *parameters: str) -> Callable[[Class], Class]:
    """Return a decorator for a base class whose method ``name`` gained ``parameters``, so that older overrides still work.

    An override that does not accept the new parameters is called without them. Callers must pass them by keyword.
    """

    def decorate(owner: Class) -> Class:
        declared = signature_of(getattr(owner, name)).parameters
        positional = {key for key in parameters if declared[key].kind is not inspect.Parameter.KEYWORD_ONLY}

        def adapt(cls: type) -> None:
            if inspect.isfunction(method := inspect.getattr_static(cls, name)):
                taken = signature_of(method, follow_wrapped=False).parameters
                takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in taken.values())
                if not takes_all and (unknown := [key for key in parameters if key not in taken]):
                    setattr(cls, name, _as_before(method, unknown, positional))

        GROWN[owner, name] = parameters
        on_subclass(owner, adapt)
        return owner

    return decorate


def _as_before(method: Callable[..., Any], unknown: list[str], positional: set[str]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        values = {key: options.pop(key) for key in unknown if key in options}
        longer = (*args, *(value for key, value in values.items() if key in positional))
        try:  # the override may have them under other names
            signature_of(method).bind(*longer, **options)
        except TypeError:
            longer = args
        return method(*longer, **options)

    return call

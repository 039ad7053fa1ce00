"""The exceptions by which an app's aggregation code ends its run, even in a round with a faulty node."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterable

from flwr.serverapp import exception as flower_exceptions

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.flower.builtin import is_local, is_user_code

__all__ = ["OWN_ERROR", "ends_run"]

OWN_ERROR = "All nodes had replied, and no reply was unlike the others."
"""The note on an exception of the app for which no node is to blame."""

_ALWAYS = (ConfigurationError, getattr(flower_exceptions, "PrivacyBudgetExhausted", ConfigurationError))  # not in older Flowers


def ends_run(error: Exception, owners: Iterable[object]) -> bool:
    """Whether an exception should reach the app, whose strategies or functions are ``owners``.

    Its class must be the app's own, and so must all its bases below `Exception`: a kind of ValueError, or any class of a
    library, may be a complaint about a reply. `ConfigurationError` and Flower's ``PrivacyBudgetExhausted`` count too,
    and so does one with the note `OWN_ERROR`.
    """
    if isinstance(error, _ALWAYS) or OWN_ERROR in getattr(error, "__notes__", ()):
        return True
    classes = [cls for cls in type(error).__mro__ if issubclass(cls, Exception) and cls is not Exception]
    packages = {_package_of(code) for owner in owners for code in _code_of(owner)}
    return bool(classes) and all(_is_of_app(cls, packages) for cls in classes)


def _code_of(owner: object) -> list[object]:
    """Return a strategy and its metrics functions, or a function, without their wrappers."""
    functions = [value for name, value in getattr(owner, "__dict__", {}).items() if "_metrics_aggr" in name]
    return [_unwrapped(code) for code in (owner, *functions)]


def _unwrapped(code: object) -> object:
    if isinstance(code, functools.partial):
        return _unwrapped(code.func)
    if inspect.isfunction(code) and "__wrapped__" in vars(code):
        return _unwrapped(vars(code)["__wrapped__"])
    return code


def _package_of(code: object) -> str:
    return str(getattr(code, "__module__", "")).partition(".")[0]


def _is_of_app(cls: type, packages: set[str]) -> bool:
    """Whether a class comes from one of the app's ``packages``, which may be installed, or from a file outside any library."""
    package = _package_of(cls)
    if not is_user_code(cls) or package in sys.stdlib_module_names:
        return False
    module = sys.modules.get(cls.__module__)
    return package in packages or module is None or is_local(module)

"""The exceptions by which an app's aggregation code ends its run: those that it raises on purpose, and its own errors.

However sound the replies look, one value of one node may be the cause of an exception. Only a replay can rule that out.
"""

from __future__ import annotations

import functools
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from flwr.serverapp import exception as flower_exceptions

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.flower.builtin import is_user_code

__all__ = ["ends_run", "is_own_error"]

T = TypeVar("T")

_OWN_ERROR = "No faulty node has caused this error: the code also raises it on the replies of other nodes."

_ALWAYS = (ConfigurationError, getattr(flower_exceptions, "PrivacyBudgetExhausted", ConfigurationError))  # not in older Flowers


def is_own_error(error: Exception, replay: Callable[[T], object], replies: Sequence[T], attackers: int) -> bool:
    """Whether the app's code fails as it did with ``error``, even if all nodes send what an honest one has sent.

    ``replay`` runs that code with one of the ``replies`` in every node's place. That is tried for more of them than there are
    ``attackers``, so one is honest. If each raises the same class at the same place, the exception `ends_run` from now on.
    """
    for reply in replies[: max(attackers, 1) + 1]:
        try:
            replay(reply)
        except Exception as again:  # noqa: BLE001 - the app's code
            if _origin(again) == _origin(error):
                continue
        return False
    if replies:
        error.add_note(_OWN_ERROR)
    return bool(replies)


def _origin(error: Exception) -> tuple[type, list[tuple[str, int]]]:
    """Return an exception's class, and its traceback outside this package."""
    steps = [(str(frame.f_globals.get("__name__")), line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return type(error), [(module, line) for module, line in steps if not module.startswith("flwr_robustcomp.")]


def ends_run(error: Exception, owners: Iterable[object]) -> bool:
    """Whether an exception should reach the app, whose strategies or functions are ``owners``.

    Its class must be the app's own, and so must all its bases below `Exception`: a kind of ValueError, or any class of a
    library, may be a complaint about a reply. `ConfigurationError` and Flower's ``PrivacyBudgetExhausted`` count too,
    and so does one for which `is_own_error` has held.
    """
    if isinstance(error, _ALWAYS) or _OWN_ERROR in getattr(error, "__notes__", ()):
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
    from flwr_robustcomp.strategies.flower.variables import is_local  # noqa: PLC0415 - only after an exception

    package = _package_of(cls)
    if not is_user_code(cls) or package in sys.stdlib_module_names:
        return False
    module = sys.modules.get(cls.__module__)
    return package in packages or module is None or is_local(module)

"""Tells an exception by which the app means to stop the run from one that a client's reply may have caused."""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterable

from flwr_robustcomp.strategies.flower.builtin import is_user_code

__all__ = ["means_to_stop"]

_ABOUT_DATA = (ValueError, TypeError, LookupError, ArithmeticError, AttributeError, AssertionError)


def means_to_stop(error: Exception, owners: Iterable[object], *, faultless: bool = False, trusting: bool = False) -> bool:
    """Whether an exception should reach the app. It must come from a ``raise`` in the app, whose objects are ``owners``.

    A built-in class may be a complaint about a client, so it counts only if all replies were ``faultless``. A single odd value
    can be behind a ValueError and its like, so these also need a server that is ``trusting``: one that expects no attacker.
    """
    if not _is_raised_by_app(error, owners):
        return False
    if isinstance(error, _ABOUT_DATA):
        return faultless and trusting
    return faultless or type(error).__module__ != "builtins"


def _is_raised_by_app(error: Exception, owners: Iterable[object]) -> bool:
    from flwr_robustcomp.strategies.flower.variables import is_local  # noqa: PLC0415 - only after an exception

    origin = error.__traceback__
    while origin is not None and origin.tb_next is not None:
        origin = origin.tb_next
    if origin is None or origin.tb_frame.f_code.co_code[origin.tb_lasti] != dis.opmap["RAISE_VARARGS"]:
        return False
    name = str(origin.tb_frame.f_globals.get("__name__"))
    package = name.partition(".")[0]
    if package in ("flwr", "flwr_robustcomp"):
        return False
    packages = {str(getattr(owner, "__module__", "")).partition(".")[0] for owner in owners if is_user_code(owner)}
    return package in packages or name not in sys.modules or is_local(sys.modules[name])

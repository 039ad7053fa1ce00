"""Stack inspection, to find the Flower wrappers and mods that called us.

A wrong order of Flower's strategy wrappers or mods causes a confusing error about compressed bytes, or silently voids privacy.
Flower does not expose that order, so only the call stack shows it.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Collection, Iterator
from typing import TypeVar

__all__ = ["callers", "inner_mods", "local_of", "old_servers_rounds", "rounds_of_starts"]

T = TypeVar("T")


def callers(package: str, functions: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yield (function name, its ``self``) for each call on the stack to one of ``package``'s ``functions``, innermost first.

    Examples
    --------
    >>> def inner():
    ...     return [name for name, _ in callers(__name__, {"outer"})]
    >>> def outer():
    ...     return inner()
    >>> outer(), inner()
    (['outer'], [])
    """
    frame = inspect.currentframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__", ""))
        if frame.f_code.co_name in functions and f"{module}.".startswith(f"{package}."):
            yield frame.f_code.co_name, frame.f_locals.get("self")
        frame = frame.f_back


def inner_mods() -> Iterator[object]:
    """Yield the mods that a ClientApp lists after the one that is running. Flower chains them as closures."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    link = next((frame.f_locals for frame in frames if frame.f_code.co_name == "new_ffn"), {})
    while getattr(link.get("_ffn"), "__name__", None) == "new_ffn":
        link = dict(inspect.getclosurevars(link["_ffn"]).nonlocals)
        yield link.get("_mod")


def old_servers_rounds() -> object:
    """Return the number of rounds for which the old API's calling server runs; None outside it. No strategy is told that."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_name == "fit" and str(frame.f_globals.get("__name__")).startswith("flwr.server."):
            return frame.f_locals.get("num_rounds")
    return None


def rounds_of_starts(kind: type) -> list[object]:
    """Return ``num_rounds``, or None, for each calling ``start`` method of an object of this class, innermost first."""
    frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code.co_name == "start"]
    return [frame.f_locals.get("num_rounds") for frame in frames if isinstance(frame.f_locals.get("self"), kind)]


def local_of(error: BaseException, kind: type[T]) -> T | None:
    """Return a local variable of this class from a function of Flower's that an exception has left; None if there is none."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    flowers = [frame for frame in frames if str(frame.f_globals.get("__name__")).startswith("flwr.")]
    return next((value for frame in flowers for value in frame.f_locals.values() if isinstance(value, kind)), None)

"""Stack inspection, to learn what Flower does not pass on: who has called us, and with which values.

For example, a wrong order of Flower's strategy wrappers or mods causes a confusing error about compressed bytes, or silently
voids privacy. Flower does not expose that order, so only the call stack shows it.
"""

from __future__ import annotations

import inspect
import itertools
import traceback
from collections.abc import Callable, Collection, Iterator
from types import FrameType
from typing import Any, TypeVar

from flwr_robustcomp.wire.flower import internal

T = TypeVar("T")

_PASSING_ON = ("push_messages", "pull_messages")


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
    for frame in _calls_of(functions):
        if f"{frame.f_globals.get('__name__')}.".startswith(f"{package}."):
            yield frame.f_code.co_name, _locals_of(frame).get("self")


def _calls_of(functions: Collection[str]) -> Iterator[FrameType]:
    """Yield the frames of the running functions with these names, innermost first. `walk_stack` would look up each line."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name in functions:
            yield frame
        frame = frame.f_back


def _locals_of(frame: FrameType) -> dict[str, Any]:
    """Return a function's variables. Before Python 3.13 its frame would keep a copy of them, and with it an old model."""
    kept = frame.f_locals
    variables = dict(kept)
    if isinstance(kept, dict):
        kept.clear()
    return variables


def inner_mods() -> Iterator[object]:
    """Yield the mods that a ClientApp lists after the one that is running. Flower chains them as closures."""
    link = next((_locals_of(frame) for frame in _calls_of({"new_ffn"})), {})
    while getattr(link.get("_ffn"), "__name__", None) == "new_ffn":
        inner = link["_ffn"]
        link = {
            name: cell.cell_contents for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True)
        }
        yield link.get("_mod")


def old_servers_rounds() -> object:
    """Return the number of rounds for which the old API's calling server runs; None outside it. No strategy is told that."""
    for frame in _calls_of({"fit"}):
        if str(frame.f_globals.get("__name__")).startswith("flwr.server."):
            return _locals_of(frame).get("num_rounds")
    return None


def rounds_of_starts(kind: type) -> list[object]:
    """Return ``num_rounds``, or None, for each calling ``start`` method of an object of this class, innermost first."""
    calls = map(_locals_of, _calls_of({"start"}))
    return [variables.get("num_rounds") for variables in calls if isinstance(variables.get("self"), kind)]


def local_of_start(kind: type[T]) -> T | None:
    """Return a local variable of this class from the innermost calling ``start`` that has one; None if none has."""
    values = (value for frame in _calls_of({"start"}) for value in _locals_of(frame).values())
    return next((value for value in values if isinstance(value, kind)), None)


def local_of(error: BaseException, kind: type[T]) -> T | None:
    """Return a local variable of this class from a function of Flower's that an exception has left; None if there is none."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    flowers = [frame for frame in frames if str(frame.f_globals.get("__name__")).startswith("flwr.")]
    return next((value for frame in flowers for value in frame.f_locals.values() if isinstance(value, kind)), None)


def flowers_loop() -> Callable[..., Any] | None:
    """Return the function in which `Strategy.start` sends a round's messages from Flower 1.43 on; None before that.

    That loop pushes all messages. It then pulls until each id that the push returned has a reply, and sleeps a second between
    pulls. It also answers for offline nodes, which the SuperLink no longer does. It tells the Grid neither who is calling, nor
    its timeout. If Flower renames the function, its loop is treated like an app's own, without a warning.
    """
    loop: Callable[..., Any] | None = internal("flwr.serverapp.strategy.strategy_utils:send_and_receive")
    return loop


def loops_timeout() -> float | None:
    """Return the timeout of Flower's loop if the function that asks is serving a push or pull of that loop; otherwise None.

    Wrappers of a Grid may pass the call on. But whatever else this package does within it, on the Grid inside, is its own.
    """
    loop = flowers_loop()
    if loop is None:
        return None
    code = inspect.unwrap(loop).__code__
    askers_callers = itertools.islice(traceback.walk_stack(inspect.currentframe()), 2, None)
    for frame, _ in askers_callers:
        if frame.f_code is code:
            timeout: float | None = _locals_of(frame).get("timeout")
            return timeout
        is_ours = str(frame.f_globals.get("__name__")).startswith("flwr_robustcomp.")
        if is_ours and frame.f_code.co_name not in _PASSING_ON:
            return None
    return None

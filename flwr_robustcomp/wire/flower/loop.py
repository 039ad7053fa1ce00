"""Recognises the loop in which `Strategy.start` sends a round's messages from Flower 1.43 on.

That loop, the function ``strategy_utils.send_and_receive``, pushes all messages. It then pulls until each id that the push
returned has a reply, and sleeps a second between pulls. It also answers for offline nodes, which the SuperLink no longer does.
It tells the Grid neither who is calling, nor its timeout.
"""

from __future__ import annotations

import inspect
import itertools
import traceback
from collections.abc import Callable
from typing import Any

from flwr_robustcomp.wire.flower import internal

__all__ = ["flowers_loop", "loops_timeout"]

_PASSING_ON = ("push_messages", "pull_messages")


def flowers_loop() -> Callable[..., Any] | None:
    """Return the loop's function; None if this Flower has none."""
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
            timeout: float | None = frame.f_locals.get("timeout")
            return timeout
        is_ours = str(frame.f_globals.get("__name__")).startswith("flwr_robustcomp.")
        if is_ours and frame.f_code.co_name not in _PASSING_ON:
            return None
    return None

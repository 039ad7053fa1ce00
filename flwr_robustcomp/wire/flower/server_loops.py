"""The patch by which a simulation enters the server loop of an unchanged app.

Flower has no hook between an app and its strategy. `robustcomp trial` and suites with an ``app`` need one, to add the plugin
and the attackers without editing the app. The patch lasts for one simulated run, and no deployment applies it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from flwr.server import Server
from flwr.serverapp.strategy import Result, Strategy


@contextmanager
def intercepting_loops(on_start: Callable[..., Result], on_fit: Callable[..., Any]) -> Iterator[None]:
    """Divert any strategy's ``start`` to ``on_start``, and the old API's ``Server.fit`` to ``on_fit``.

    Each gets the strategy or the server, its original method, and the call's arguments. Within ``on_start``, every ``start`` is
    the original. Replacing ``Strategy.start`` would miss a subclass's override, so the look-up of attributes is patched.
    """
    is_running = False
    fit = Server.fit

    def diverted_start(*args: Any, **options: Any) -> Result:
        nonlocal is_running
        is_running = True
        try:
            return on_start(*args, **options)
        finally:
            is_running = False

    def attribute(strategy: Strategy, name: str) -> Any:
        value = object.__getattribute__(strategy, name)
        if name == "start" and not is_running:
            return functools.partial(diverted_start, strategy, value)
        return value

    def diverted_fit(server: Server, *args: Any, **options: Any) -> Any:
        return on_fit(server, functools.partial(fit, server), *args, **options)

    with patch.object(Strategy, "__getattribute__", attribute, create=True), patch.object(Server, "fit", diverted_fit):
        yield

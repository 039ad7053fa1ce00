"""The end of a ServerApp whose run has been stopped."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator

from flwr_robustcomp.wire.flower import internal


@contextlib.contextmanager
def ending_if_stopped() -> Iterator[None]:
    """Interrupt this process if the SuperLink refuses a request because the run is over.

    Before 1.46, Flower does that itself. Later it raises an ordinary error. A round would take that for an outage and wait, or
    for a broken Grid, and then save a model that lacks replies.
    """
    try:
        yield
    except Exception as error:
        refused = internal("flwr.supercore.error:ApiErrorCode.RUNTIME_AUTHENTICATION_FAILED")
        if refused is not None and getattr(error, "code", None) == refused:
            signal.raise_signal(signal.SIGINT)  # Flower's handler cleans up, and exits
        raise

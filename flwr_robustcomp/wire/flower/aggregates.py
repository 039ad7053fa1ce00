"""A read-only look at the result that one of Flower's strategies is about to return."""

from __future__ import annotations

import inspect

from flwr.app import ArrayRecord

from flwr_robustcomp.wire.flower import Parameters, warn_once

__all__ = ["pending_aggregates"]


def pending_aggregates() -> list[ArrayRecord | Parameters]:
    """Return the models in the local variables of the innermost call of Flower's ``aggregate_train`` or ``aggregate_fit``.

    Flower's strategies call their metrics function after they have aggregated the arrays, so call this from there.
    """
    frame = inspect.currentframe()
    while frame is not None:
        is_flowers = str(frame.f_globals.get("__name__")).startswith("flwr.")
        if is_flowers and frame.f_code.co_name in ("aggregate_train", "aggregate_fit"):
            models = [value for value in frame.f_locals.values() if isinstance(value, ArrayRecord | Parameters)]
            if not models and not hasattr(frame.f_locals.get("self"), "strategy"):  # a wrapper has none yet
                warn_once(frame.f_code.co_qualname, 'with reply = "update", your override must subtract the aggregate itself')
            return models
        frame = frame.f_back
    return []

"""Finds the model that a node has trained, if the server's message lets it choose (`wire.choice`)."""

from __future__ import annotations

import numpy as np
from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp import wire

__all__ = ["chosen_keys"]


def chosen_keys(request: RecordDict, reply: RecordDict) -> tuple[str, str] | None:
    """Return the key of the model that a reply's label names, and that of the trained one; None if the keys alone must tell."""
    replied = reply.array_records
    key = "arrays" if "arrays" in replied else next(iter(replied), None)
    if key is None or (key != "arrays" and len(replied) > 1):
        return None
    choices = wire.choice.choices(request)
    if key in request or not choices:
        return None
    named = [name for name in choices if wire.choice.labels(reply, name)]
    if len(named) > 1:  # another metric happens to have a model's number
        named.sort(key=lambda name: _squared_distance(choices[name], replied[key]))
    return (named[0], key) if named else None


def _squared_distance(sent: ArrayRecord, trained: ArrayRecord) -> float:
    total = 0.0
    for name, array in sent.items():
        if name in trained and tuple(trained[name].shape) == tuple(array.shape):
            before, after = (wire.npy.read_floats(each).values for each in (array, trained[name]))
            with np.errstate(invalid="ignore"):  # a mask may hold infinities
                total += float(np.nansum(np.subtract(after, before, dtype=np.float64) ** 2))
    return total

"""The record in which a node reports the privacy that it has spent. Nobody can check the figure."""

from __future__ import annotations

import math
from typing import NamedTuple

from flwr.app import ConfigRecord, RecordDict

__all__ = ["RECORD", "Spent", "read", "records"]

RECORD = "robustcomp.epsilon"
"""Name of the ConfigRecord of a training reply with the node's total ``epsilon`` so far, and its ``delta``."""


class Spent(NamedTuple):
    """The differential privacy that a node has spent so far."""

    epsilon: float
    delta: float


def records(spent: Spent) -> dict[str, ConfigRecord]:
    """Return the record under its name, to be added to a reply."""
    return {RECORD: ConfigRecord({"epsilon": float(spent.epsilon), "delta": float(spent.delta)})}


def read(content: RecordDict) -> Spent | None:
    """Return what a reply reports; None if it reports nothing that could be true."""
    record = content.get(RECORD)
    if not isinstance(record, ConfigRecord):
        return None
    epsilon, delta = record.get("epsilon"), record.get("delta")
    if isinstance(epsilon, float) and isinstance(delta, float) and 0 <= epsilon < math.inf and 0 < delta < 1:
        return Spent(epsilon, delta)
    return None

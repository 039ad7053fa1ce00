"""The record by which a node says that its update is a moving average over rounds."""

from __future__ import annotations

from flwr.app import ConfigRecord

RECORD = "robustcomp.averaged"


def declaration(beta: float) -> dict[str, ConfigRecord]:
    """Return the records to add to a reply whose moving average decays by ``beta``; none if that is 0."""
    if not beta:
        return {}
    return {RECORD: ConfigRecord({"beta": beta})}

"""Drops what a node kept for an earlier training of the same run."""

from __future__ import annotations

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.wire.offer import TRAINING, offered

__all__ = ["enter_training"]

_OF_ONE_TRAINING = ("robustcomp.residual", "robustcomp.momentum", "robustcomp.page")
"""Replicas and estimates are named by digests, and spent privacy stays spent."""


def enter_training(content: RecordDict, state: RecordDict) -> None:
    """Clear the node's vectors if a message is the first of another training."""
    number = offered(content, TRAINING)
    if isinstance(number, int) and number != state.config_records.get(TRAINING, ConfigRecord()).get("number"):
        for name in [name for name in state if name.startswith(_OF_ONE_TRAINING)]:
            del state[name]
        state[TRAINING] = ConfigRecord({"number": number})

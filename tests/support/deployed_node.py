"""A node whose state travels between messages as in a deployment."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from flwr.app import Context, Message, RecordDict
from flwr.common.serde import context_from_proto, context_to_proto

from flwr_robustcomp.clients import ClientMomentum, CompressionMod
from flwr_robustcomp.clients.state.folder import SETTING
from flwr_robustcomp.compressors import Drive
from tests.support.apps import app
from tests.support.downlink_messages import message


class Node:
    """A node of a deployment: each message has a process of its own, which gets the state by protobuf."""

    def __init__(self, folder: Path | None = None, *, run: int = 1, node: int = 7) -> None:
        config: dict[str, Any] = {"partition-id": 0} if folder is None else {"partition-id": 0, SETTING: str(folder)}
        self.saved = Context(run, node, config, RecordDict(), {})

    def ask(self, told: RecordDict, kind: str = "train", *, saves: bool = True) -> Message:
        """Return the reply; unless it saves, the process ends right behind it."""
        context = context_from_proto(context_to_proto(self.saved))
        reply = app(lambda w: {"w": w["w"] * 0.7 - 1}, [CompressionMod(Drive()), ClientMomentum(0.9)])(
            message(RecordDict(dict(told)), kind), context
        )
        if saves:
            self.saved = context_from_proto(context_to_proto(context))
        return reply


def kept_bytes(state: RecordDict) -> int:
    return sum(len(array.data) for record in state.array_records.values() for array in record.values())

"""Nodes for the tests of the downlink: they keep what they are sent, answer, and play tricks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from flwr.app import ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp import from_arrays, to_arrays
from flwr_robustcomp.clients.incoming import with_model
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.downlink.records import HEADER, HELD, RESEND, Held, Resend, array_bytes
from flwr_robustcomp.wire.flower import Run, empty_run, envelope, private_copy
from flwr_robustcomp.wire.flower import addressed as joined

Model = dict[str, torch.Tensor]


class Party(Grid):
    """Nodes that do what they are told to, on a grid that counts what passes."""

    def __init__(self, nodes: int) -> None:
        self.contexts = {node: Context(1, node, {}, RecordDict(), {}) for node in range(1, nodes + 1)}
        self.tricks: dict[int, str] = {}
        self.trained: dict[int, Model] = {}
        self.bytes = 0
        self.models: dict[int, int] = {}
        self.unpacks = True
        self._ids = 0

    def set_run(self, run: Run) -> None:
        raise NotImplementedError

    @property
    def run(self) -> Run:
        return empty_run(1)

    def create_message(self, *args: Any, **options: Any) -> Message:
        raise NotImplementedError

    def get_node_ids(self) -> Iterable[int]:
        return list(self.contexts)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        raise NotImplementedError

    def pull_messages(self, *args: Any, **options: Any) -> Iterable[Message]:
        raise NotImplementedError

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        replies = []
        for message in messages:
            self._ids += 1
            envelope(message, str(self._ids))
            self.bytes += array_bytes(message.content)
            node = message.metadata.dst_node_id
            self.models[node] = self.models.get(node, 0) + 1
            reply = self._answer(node, joined(private_copy(message.content), message.metadata))
            replies += [] if reply is None else [reply]
        return replies

    def _answer(self, node: int, message: Message) -> Message | None:
        trick, context = self.tricks.get(node, "honest"), self.contexts[node]
        if trick == "is silent":
            return None
        if trick == "loses its state":
            context.state.clear()
        if trick == "errs":
            return Message(Error(0, "its own fault"), reply_to=message)
        if trick == "asks for ever":
            return Message(RecordDict({RESEND: Resend(why="once more\n" * 20).record()}), reply_to=message)
        if not self.unpacks:
            packed = any(array.stype.startswith("robustcomp/") for array in message.content.array_records["arrays"].values())
            return Message(Error(0, "no such stype"), reply_to=message) if packed else self._train(node, message)
        reply = with_model(message, context, lambda dense: self._train(node, dense))
        if trick == "lies about its version":
            reply.content[HELD] = Held(version=1 + node % 5, digest="f" * 16).record()
        if trick == "garbage":
            reply.content[HELD] = ConfigRecord({"version": -3, "digest": 1.5})
        return reply

    def _train(self, node: int, message: Message) -> Message:
        assert HEADER not in message.content
        self.trained[node] = from_arrays(message.content.array_records["arrays"])
        return Message(RecordDict({"metrics": MetricRecord({"loss": 1.0})}), reply_to=message)


def random_model(seed: int) -> Model:
    rng = generator(seed, "model")
    return {
        "w": torch.from_numpy(rng.standard_normal((120, 160))).float(),
        "b": torch.from_numpy(rng.standard_normal(3)).half(),
        "n": torch.tensor(seed),
    }


def run_round(encoder: DownlinkEncoder, party: Party, model: Model, nodes: Iterable[int], kind: str = "train") -> list[Message]:
    arrays = to_arrays(model)
    content = RecordDict({"arrays": arrays, "config": ConfigRecord({"server-round": 1})})
    party.trained, party.bytes, party.models = {}, 0, {}
    messages = encoder.pack(arrays, [Message(content, node, kind) for node in nodes], party)
    return list(encoder.collect(party.send_and_receive(messages)))


def new_encoder(downlink: Downlink | None = None, **options: Any) -> DownlinkEncoder:
    return DownlinkEncoder(downlink or Downlink(**options), "arrays")

"""A node that keeps much has time to save it: Flower would otherwise kill its process in the middle."""

from __future__ import annotations

import pytest
import torch
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import to_arrays
from flwr_robustcomp.clients import CompressionMod
from flwr_robustcomp.clients import exchange as saving
from flwr_robustcomp.compressors import Drive
from tests.support.apps import node
from tests.support.downlink_messages import Server, message


def test_time_grows_with_what_a_node_keeps(monkeypatch: pytest.MonkeyPatch) -> None:
    allowed = list[float]()
    monkeypatch.setattr(saving, "allow_time_to_end", allowed.append)
    app, context, server = ClientApp(mods=[CompressionMod(Drive(), error_feedback=True)]), node(), Server()

    @app.train()
    def train(request: Message, _context: object) -> Message:
        return Message(
            RecordDict({"arrays": request.content["arrays"], "m": MetricRecord({"num-examples": 1})}), reply_to=request
        )

    @app.evaluate()
    def evaluate(request: Message, _context: object) -> Message:
        return Message(RecordDict({"m": MetricRecord({"num-examples": 1})}), reply_to=request)

    model = {"w": torch.ones(100_000)}
    residual, both = 5 + 0.4, 5 + 0.8  # seconds, at 1 MB per second
    app(message(RecordDict({"arrays": to_arrays(model)})), context)
    assert allowed[-1] == pytest.approx(residual, abs=0.01)
    app(message(server.next(model)), context)
    assert allowed[-1] == pytest.approx(both, abs=0.01)
    app(message(RecordDict({"arrays": to_arrays(model)}), "evaluate"), context)  # saves all of it again
    assert allowed[-1] == pytest.approx(both, abs=0.01)


def test_a_node_whose_training_fails_has_time_too(monkeypatch: pytest.MonkeyPatch) -> None:
    allowed = list[float]()
    monkeypatch.setattr(saving, "allow_time_to_end", allowed.append)
    app, context = ClientApp(mods=[CompressionMod(Drive())]), node()

    @app.train()
    def train(request: Message, _context: object) -> Message:
        raise MemoryError

    with pytest.raises(MemoryError):
        app(message(RecordDict({"arrays": to_arrays({"w": torch.ones(10)})})), context)
    assert allowed

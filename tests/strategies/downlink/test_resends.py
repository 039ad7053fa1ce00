"""A node that cannot read the model is sent it again in the same round; one whose app does not unpack gets dense ones."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
import torch
from flwr.app import Error, Message, RecordDict

from flwr_robustcomp import to_arrays
from flwr_robustcomp.wire.downlink.records import RESEND, Resend
from tests.strategies.downlink.party import Party, new_encoder, random_model, run_round


def test_a_lost_state_is_mended_in_the_same_round(caplog: pytest.LogCaptureFixture) -> None:
    encoder, party = new_encoder(), Party(3)
    run_round(encoder, party, random_model(1), [1, 2, 3])
    party.contexts[2].state.clear()
    replies = run_round(encoder, party, random_model(2), [1, 2, 3])
    assert len(replies) == 3
    assert [*encoder.traffic.again] == [2]
    (line,) = [
        record.getMessage() for record in caplog.records if "again" in record.getMessage() and "node 2" in record.getMessage()
    ]
    assert "this node holds no version" in line
    assert torch.equal(party.trained[2]["w"], encoder.contents.buffer.replica.arrays["w"])
    run_round(encoder, party, random_model(3), [1, 2, 3])
    assert not encoder.traffic.again, "it went on from there"


def test_an_app_that_does_not_unpack_gets_dense_models(caplog: pytest.LogCaptureFixture) -> None:
    encoder, party = new_encoder(), Party(2)
    party.unpacks = False
    replies = run_round(encoder, party, random_model(1), [1, 2])
    assert all(reply.has_content() for reply in replies)
    assert torch.equal(party.trained[1]["w"], random_model(1)["w"])
    assert "List the mod for these messages" in caplog.text
    caplog.clear()
    run_round(encoder, party, random_model(2), [1, 2])
    assert encoder.traffic.sent == encoder.traffic.dense
    assert not caplog.text, "it is said once"


@pytest.mark.parametrize("case", ["no resends", "no time"])
def test_an_app_that_does_not_unpack_gets_dense_models_though_none_is_sent_again(case: str) -> None:
    encoder, party = new_encoder(resends=0 if case == "no resends" else 1), Party(2)
    party.unpacks = False
    encoder.timeout = 0.0 if case == "no time" else None
    assert not run_round(encoder, party, random_model(1), [1, 2])
    assert not encoder.traffic.again, "nothing was sent again"
    assert len(run_round(encoder, party, random_model(2), [1, 2])) == 2
    assert encoder.traffic.forms == {"dense": 2}


def test_an_app_that_errs_for_itself_gets_the_packed_model_once_it_recovers() -> None:
    encoder, party = new_encoder(), Party(2)
    party.tricks = {1: "errs", 2: "errs"}
    for round_ in range(1, 6):
        replies = run_round(encoder, party, random_model(round_), [1, 2] if round_ == 1 else [1])
        assert all(reply.has_error() for reply in replies)
        assert party.models[1] == (2 if round_ == 1 else 1), "the dense model has shown that the error is the app's"
    party.tricks = {}
    run_round(encoder, party, random_model(6), [1, 2])
    assert "dense" not in encoder.traffic.forms, "a crash says nothing of the app"


def test_a_node_that_was_not_reached_has_said_nothing_of_its_app(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder, party = new_encoder(), Party(1)
    with monkeypatch.context() as patch:
        patch.setattr(party, "_answer", lambda _, message: Message(Error(5, "Node unavailable"), reply_to=message))
        (reply,) = run_round(encoder, party, random_model(1), [1])
    assert reply.has_error()
    assert not encoder.traffic.again
    run_round(encoder, party, random_model(2), [1])
    assert "dense" not in encoder.traffic.forms


def test_a_node_that_holds_the_target_already_trains() -> None:
    """Its last reply came too late, and the server does not know."""
    encoder, party = new_encoder(), Party(2)
    run_round(encoder, party, random_model(1), [1, 2])
    arrays = to_arrays(random_model(2))
    content = RecordDict({"arrays": arrays})
    lost = encoder.pack(arrays, [Message(content, 1, "train")], party)
    list(party.send_and_receive(lost))
    (reply,) = run_round(encoder, party, random_model(2), [1])
    assert reply.has_content()
    assert not encoder.traffic.again


def test_a_node_that_asks_twice_at_once_is_sent_the_model_once() -> None:
    encoder, party = new_encoder(), Party(1)
    arrays = to_arrays(random_model(1))
    (sent,) = encoder.pack(arrays, [Message(RecordDict({"arrays": arrays}), 1, "train")], party)
    party.send_and_receive([sent])
    party.models = {}
    many = [Message(RecordDict({RESEND: Resend(why="more").record()}), reply_to=sent) for _ in range(9)]
    assert len(list(encoder.collect(many))) == 1
    assert party.models == {1: 1}


def test_a_grid_that_fails_when_it_sends_again_loses_only_those(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder, party = new_encoder(), Party(2)
    run_round(encoder, party, random_model(1), [1, 2])
    party.contexts[2].state.clear()
    arrays = to_arrays(random_model(2))
    replies = party.send_and_receive(
        encoder.pack(arrays, [Message(RecordDict({"arrays": arrays}), node, "train") for node in (1, 2)], party)
    )

    def broken(*_: Any, **__: Any) -> Iterable[Message]:
        raise OSError("the connection is gone")

    monkeypatch.setattr(party, "send_and_receive", broken)
    assert [reply.metadata.src_node_id for reply in encoder.collect(replies)] == [1]


def test_nodes_that_are_sent_the_replica_again_share_it(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder, party = new_encoder(), Party(4)
    run_round(encoder, party, random_model(1), [1, 2, 3, 4])
    for context in party.contexts.values():
        context.state.clear()
    send, sent = party.send_and_receive, []

    def watched(messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        sent.append([message.content.array_records["arrays"] for message in messages])
        return send(messages, timeout=timeout)

    monkeypatch.setattr(party, "send_and_receive", watched)
    assert len(run_round(encoder, party, random_model(2), [1, 2, 3, 4])) == 4
    assert len({id(record["w"].data) for record in sent[1]}) == 1, "a model for each node would fill the memory"

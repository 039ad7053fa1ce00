"""What the log says of nodes that missed changes, lie about their version, or are gone; each story is one line."""

from __future__ import annotations

import re
from collections.abc import Iterable

import pytest
from flwr.app import Error, Message, RecordDict

from flwr_robustcomp import configured_mod, to_arrays
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.wire.downlink import Downlink, Form
from flwr_robustcomp.wire.downlink.records import HELD, Held
from tests.strategies.downlink.party import Party, random_model
from tests.support.federation import Federation


def _round(encoder: DownlinkEncoder, party: Party, seed: int, nodes: Iterable[int], error: int | None = None) -> list[Message]:
    arrays = to_arrays(random_model(seed))
    messages = encoder.pack(arrays, [Message(RecordDict({"arrays": arrays}), node, "train") for node in nodes], party)
    replies = list(party.send_and_receive(messages))
    if error is not None:
        replies = [Message(Error(error, "an error of Flower's"), reply_to=message) for message in messages]
    return list(encoder.collect(replies))


def _encoder() -> DownlinkEncoder:
    return DownlinkEncoder(Downlink(1), "arrays")


@pytest.mark.parametrize("code", [3, 4, 5])
def test_a_node_that_is_gone_says_nothing_of_its_app(code: int) -> None:
    encoder, party = _encoder(), Party(2)
    (reply,) = _round(encoder, party, 1, [1], error=code)
    assert reply.has_error()
    assert not encoder.traffic.again, "nobody is there to get it again"
    _round(encoder, party, 2, [1])
    assert Form.DENSE not in encoder.traffic.forms, "its app may unpack as well as any"


def test_who_missed_changes_is_said_in_one_line(caplog: pytest.LogCaptureFixture) -> None:
    encoder, party = _encoder(), Party(3)
    caplog.set_level("DEBUG", logger="flwr")
    _round(encoder, party, 1, [1, 2, 3])
    _round(encoder, party, 2, [1, 2])
    assert "catch up" not in caplog.text
    _round(encoder, party, 3, [1])
    _round(encoder, party, 4, [1, 2, 3])
    (line,) = [record.getMessage() for record in caplog.records if "catch up" in record.getMessage()]
    assert re.findall(r"node (\d) missed (\d)", line) == [("3", "3"), ("2", "2")]


def test_a_rounding_for_a_failing_node_is_no_change_that_the_others_missed(caplog):
    def failing(message, context, call_next):
        if context.node_config["partition-id"] == 3:
            raise RuntimeError("this node fails")
        return configured_mod(message, context, call_next)

    caplog.set_level("DEBUG", logger="flwr")
    Federation(nodes=8, mod=failing).run()
    assert "catch up" not in caplog.text


def test_a_line_names_a_few_nodes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", logger="flwr")
    encoder, party = _encoder(), Party(21)
    for seed, nodes in enumerate([range(1, 22), [19, 21], [21], range(1, 22)]):
        _round(encoder, party, seed, nodes)
    assert caplog.text.count("missed 3 (replica)") == 8
    assert "node 19" not in caplog.text, "it missed the fewest"
    assert "and 12 more" in caplog.text


@pytest.mark.parametrize("said", [Held(version=9, digest="f" * 16), Held(version=1, digest="0" * 16)])
def test_a_version_that_never_was_is_told(said: Held, caplog: pytest.LogCaptureFixture) -> None:
    encoder, party = _encoder(), Party(1)
    arrays = to_arrays(random_model(1))
    messages = encoder.pack(arrays, [Message(RecordDict({"arrays": arrays}), 1, "train")], party)
    (reply,) = party.send_and_receive(messages)
    reply.content[HELD] = said.record()
    list(encoder.collect([reply]))
    assert str(said) in caplog.text
    _round(encoder, party, 2, [1])
    assert caplog.text.count(str(said)) == 1, "a node that says what is true again is believed"

"""The messages of a round and their replies: whatever nodes do, each that answers has trained from what the server meant."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
import torch
from flwr.app import ArrayRecord, Message, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp import to_arrays
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.wire.downlink import Downlink
from flwr_robustcomp.wire.downlink.records import HEADER, HELD, array_bytes
from tests.strategies.downlink.party import Party, new_encoder, random_model, run_round
from tests.support.effort import effort
from tests.support.federation import noise

TRICKS = (
    "honest",
    "honest",
    "honest",
    "loses its state",
    "lies about its version",
    "asks for ever",
    "errs",
    "is silent",
    "garbage",
)


DOWNLINKS = st.sampled_from(
    [Downlink(), Downlink(1, keep=2), Downlink(keep=1, resends=2), Downlink(exact=True), Downlink(resends=0)]
)


@pytest.mark.slow
@settings(max_examples=effort(60, 200))
@given(DOWNLINKS, st.data())
def test_whoever_answers_has_trained_from_what_was_meant(downlink: Downlink, data: st.DataObject) -> None:
    encoder, party = new_encoder(downlink), Party(5)
    for round_ in range(1, data.draw(st.integers(2, 9), "rounds")):
        nodes = data.draw(st.sets(st.sampled_from([1, 2, 3, 4, 5]), min_size=1), "sampled")
        party.tricks = {node: data.draw(st.sampled_from(TRICKS), f"trick of {node}") for node in nodes}
        model = random_model(data.draw(st.sampled_from([round_, round_ - 1]), "model"))
        replies = run_round(encoder, party, model, nodes)
        seen_by_server = {"w": model, "v": encoder.contents.buffer.replica.arrays}
        for reply in replies:
            node = reply.metadata.src_node_id
            assert HELD not in reply.content if reply.has_content() else True
            assert reply.metadata.reply_to_message_id in {str(i) for i in range(party._ids + 1)}
            if reply.has_content():
                got = party.trained[node]
                meant = [all(torch.equal(got[name], one[name]) for name in one) for one in seen_by_server.values()]
                assert any(meant), "a model that nobody sent"
        asked_for_ever = [node for node, trick in party.tricks.items() if trick == "asks for ever"]
        assert not {reply.metadata.src_node_id for reply in replies} & set(asked_for_ever)
        honest = {node for node, trick in party.tricks.items() if trick in ("honest", "lies about its version", "garbage")}
        answered = {reply.metadata.src_node_id for reply in replies if reply.has_content()}
        if downlink.resends:
            assert honest <= answered, "a node that can read did not get what it reads"
        assert max(party.models.values()) <= 1 + downlink.resends
        assert encoder.traffic.sent == party.bytes, "what is counted is what was sent"
        dense = array_bytes(to_arrays(model)) * len(nodes)
        assert encoder.traffic.dense == dense
        assert party.bytes <= (1 + downlink.resends) * dense * 1.2 + 400


def test_a_round_costs_a_few_bits_and_a_second_use_of_a_model_none() -> None:
    encoder, party = new_encoder(), Party(4)
    run_round(encoder, party, random_model(1), [1, 2, 3, 4])
    assert encoder.traffic.sent < encoder.traffic.dense
    run_round(encoder, party, random_model(2), [1, 2, 3, 4])
    assert encoder.traffic.sent < 0.12 * encoder.traffic.dense
    run_round(encoder, party, random_model(2), [1, 2, 3, 4], kind="evaluate")
    assert encoder.traffic.sent == 0, "the nodes hold it already"
    assert encoder.traffic.forms == {"replica": 4}


def test_nodes_that_get_the_same_share_one_content() -> None:
    encoder, party = new_encoder(), Party(4)
    run_round(encoder, party, random_model(1), [1, 2, 3])
    arrays = to_arrays(random_model(2))
    content = RecordDict({"arrays": arrays})
    packed = encoder.pack(arrays, [Message(content, node, "train") for node in (1, 2, 3, 4)], party)
    assert packed[0].content is packed[1].content is packed[2].content
    assert packed[3].content is not packed[0].content, "a node that holds nothing needs more"
    assert content["arrays"] is arrays, "the strategy's own content is left alone"


def test_missed_changes_are_sent_while_that_is_cheaper() -> None:
    encoder, party = new_encoder(keep=4), Party(2)
    forms: list[str] = []
    for round_ in range(1, 9):
        run_round(encoder, party, random_model(round_), [1])
        if round_ in (1, 3, 8):
            run_round(encoder, party, random_model(round_), [2], kind="train")
            forms.append(*encoder.traffic.forms)
    assert forms == ["quantised", "replica", "quantised"]


def test_without_a_downlink_messages_pass() -> None:
    encoder, party = DownlinkEncoder(None, "arrays"), Party(2)
    replies = run_round(encoder, party, random_model(1), [1, 2])
    assert len(replies) == 2
    assert encoder.traffic.sent == encoder.traffic.dense == party.bytes
    assert not encoder.traffic.forms
    assert not encoder.save()


def test_a_model_of_ones_own_in_a_message_is_left_alone() -> None:
    encoder, party = new_encoder(), Party(1)
    arrays, own = to_arrays(random_model(1)), ArrayRecord(dict(to_arrays(random_model(9))))
    (message,) = encoder.pack(arrays, [Message(RecordDict({"arrays": own}), 1, "train")], party)
    assert message.content["arrays"] is own


def test_replies_that_break_off_are_read_as_far_as_they_came() -> None:
    encoder, party = new_encoder(), Party(2)
    arrays = to_arrays(random_model(1))
    sent = encoder.pack(arrays, [Message(RecordDict({"arrays": arrays}), node, "train") for node in (1, 2)], party)

    def breaking() -> Iterable[Message]:
        yield from party.send_and_receive(sent[:1])
        raise OSError("the connection is gone")

    collected = iter(encoder.collect(breaking()))
    assert HELD not in next(collected).content
    with pytest.raises(OSError, match="gone"):
        next(collected)


def test_an_exact_first_model_is_dense_and_the_second_a_change() -> None:
    encoder, party = new_encoder(exact=True), Party(2)
    sizes = []
    for round_ in (1, 2, 3):
        run_round(encoder, party, random_model(round_), [1, 2])
        sizes.append(encoder.traffic.sent / encoder.traffic.dense)
    assert sizes[0] == 1
    assert max(sizes[1:]) < 0.15


def test_a_model_of_other_arrays_begins_a_new_replica(caplog: pytest.LogCaptureFixture) -> None:
    encoder, party = new_encoder(), Party(2)
    run_round(encoder, party, random_model(1), [1, 2])
    run_round(encoder, party, random_model(2), [1, 2])
    for seed in (3, 4):
        grown = {**random_model(seed), "more": torch.ones(700) * seed}
        assert len(run_round(encoder, party, grown, [1, 2])) == 2
        assert not encoder.traffic.again
        assert encoder.traffic.forms == {"quantised" if seed == 3 else "replica": 2}
        assert [*party.trained[1]] == [*grown]
    assert "the replica begins anew" in caplog.text


def test_each_of_two_messages_to_a_node_is_sent() -> None:
    encoder, party = new_encoder(), Party(1)
    arrays, own = to_arrays(random_model(1)), to_arrays(random_model(9))
    plain = [Message(RecordDict({"arrays": one}), 1, "evaluate") for one in (arrays, own)]
    first, second = encoder.pack(arrays, plain, party)
    assert HEADER in first.content
    assert second.content["arrays"] is own


def test_numbers_that_are_not_finite_travel_once() -> None:
    encoder, party = new_encoder(), Party(2)
    mask = torch.full((80, 80), -torch.inf).triu(1)
    for seed in (1, 2):
        run_round(encoder, party, {**random_model(seed), "mask": mask}, [1, 2])
        assert torch.equal(party.trained[1]["mask"], mask)
    assert encoder.traffic.sent < 0.1 * encoder.traffic.dense


def test_models_of_the_same_bytes_and_other_shapes_are_told_apart() -> None:
    encoder, party = new_encoder(), Party(1)
    for shape in ((120, 160), (160, 120)):
        run_round(encoder, party, {"w": random_model(1)["w"].reshape(shape)}, [1])
        assert party.trained[1]["w"].shape == shape


def test_a_model_without_arrays_is_sent_as_it_is() -> None:
    encoder, party = new_encoder(), Party(1)
    assert len(run_round(encoder, party, {}, [1])) == 1
    assert encoder.traffic.sent == 0


def test_a_grid_is_not_kept_after_a_round() -> None:
    encoder, party = new_encoder(), Party(1)
    run_round(encoder, party, random_model(1), [1])
    assert party not in vars(encoder).values()


@pytest.mark.parametrize("hides_step", [False, True])
def test_the_size_of_a_change_tells_of_the_step_unless_that_is_hidden(hides_step: bool) -> None:
    sizes = set()
    for longest_step in (1e-3, 1e3):
        encoder, party = new_encoder(exact=True), Party(1)
        run_round(encoder, party, {"w": torch.from_numpy(noise(0))}, [1])
        arrays = to_arrays({"w": torch.from_numpy(noise(1))})
        (message,) = encoder.pack(
            arrays,
            [Message(RecordDict({"arrays": arrays}), 1, "train")],
            party,
            longest_step=longest_step,
            hides_step=hides_step,
        )
        sizes.add(array_bytes(message.content))
    assert len(sizes) == (1 if hides_step else 2)

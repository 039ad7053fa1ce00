"""A node that holds no replica gets one where that pays, and only there."""

from __future__ import annotations

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp import to_arrays
from flwr_robustcomp.compressors import Compressor, Drive, Eden
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder
from flwr_robustcomp.strategies.downlink.forms import Node, Nodes
from flwr_robustcomp.wire.downlink import Downlink, Form
from tests.strategies.downlink.party import Party, random_model


def _forms(encoder: DownlinkEncoder, party: Party, rounds: range, nodes: list[int]) -> list[Form]:
    """Return the forms in which the last of the nodes gets the models of these rounds."""
    forms = []
    for round_ in rounds:
        arrays = to_arrays(random_model(round_))
        content = RecordDict({"arrays": arrays})
        for node in nodes:
            messages = encoder.pack(arrays, [Message(content, node, "train")], party)
            list(encoder.collect(party.send_and_receive(messages)))
            (form,) = encoder.traffic.forms
        forms.append(form)
    return forms


def _encoder(model: Compressor | None = Eden(bits=8)) -> DownlinkEncoder:  # noqa: B008 (frozen)
    return DownlinkEncoder(Downlink(Drive(), model), "arrays")


def test_a_node_that_came_late_gets_a_replica_once_and_changes_from_then_on() -> None:
    encoder, party = _encoder(), Party(2)
    _forms(encoder, party, range(1, 12), [1])
    forms = _forms(encoder, party, range(12, 24), [1, 2])
    assert forms.count(Form.DENSE) == 1
    bought = forms.index(Form.DENSE)
    assert 2 <= bought <= 6, "it rents for about what it then buys for"
    assert set(forms[:bought]) == {Form.QUANTISED}
    assert set(forms[bought + 1 :]) == {Form.REPLICA}


@pytest.mark.slow
def test_a_node_that_is_rarely_asked_goes_on_without() -> None:
    encoder, party = _encoder(), Party(2)
    forms = []
    for start in range(1, 200, 12):
        _forms(encoder, party, range(start, start + 11), [1])
        forms += _forms(encoder, party, range(start + 11, start + 12), [1, 2])
    assert set(forms[1:]) == {Form.QUANTISED}


def test_where_the_replica_costs_no_more_than_the_model_it_is_what_is_sent() -> None:
    encoder, party = _encoder(None), Party(2)
    _forms(encoder, party, range(1, 40), [1])
    forms = _forms(encoder, party, range(40, 44), [1, 2])
    assert forms[0] is Form.DENSE
    assert forms[-1] is Form.REPLICA


def test_debts_are_in_checkpoints() -> None:
    kept = {"robustcomp.downlink.debts": ConfigRecord({"nodes": [7], "versions": [3], "owed": [0]})}
    nodes = Nodes.load(RecordDict(dict(kept)))
    assert kept.items() <= nodes.save().items()
    assert not nodes.by_id[7].buys(10, 25)
    assert Nodes.load(RecordDict(dict(nodes.save()))).by_id[7].buys(15, 25)
    with pytest.raises(ConfigurationError, match="debts"):
        Nodes.load(RecordDict({"robustcomp.downlink.debts": ConfigRecord({"nodes": [1], "versions": [], "owed": [0]})}))


def test_a_liar_waits_longer_for_the_next() -> None:
    node = Node()
    bought = [node.buys(10, 30) for _ in range(40)]
    assert [i for i, buys in enumerate(bought) if buys] == [2, 14, 26, 38]


def test_a_node_that_holds_the_replica_owes_nothing_and_is_owed_nothing() -> None:
    encoder, party = _encoder(), Party(2)
    _forms(encoder, party, range(1, 12), [1])
    owed = []
    for round_ in range(12, 24):
        _forms(encoder, party, range(round_, round_ + 1), [1, 2])
        owed.append(encoder.save()["robustcomp.downlink.debts"]["owed"][1])
    assert min(owed) < 0 < max(owed) and owed[-1] == 0


@given(st.integers(1, 1000), st.lists(st.integers(0, 400), min_size=1, max_size=40))
def test_it_costs_at_most_twice_the_best_in_hindsight_and_one_model(price: int, extras: list[int]) -> None:
    node, cost = Node(), 0
    for extra in extras:
        cost += extra
        if node.buys(extra, price):
            cost += price
            break
    best = min([sum(extras), *(sum(extras[: k + 1]) + price for k in range(len(extras)))])
    assert cost <= 2 * best + max(extras)

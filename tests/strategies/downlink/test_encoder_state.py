"""What the server knows of its nodes goes into checkpoints, and a run goes on from there or begins anew."""

from __future__ import annotations

import pytest
from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.compressors import Drive
from flwr_robustcomp.errors import ConfigurationError
from tests.strategies.downlink.party import Party, new_outgoing, random_model, run_round


def test_it_goes_on_from_a_checkpoint() -> None:
    party, curve = Party(3), []
    outgoing = new_outgoing(replica=Drive())
    for round_ in (1, 2, 3):
        run_round(outgoing, party, random_model(round_), [1, 2] if round_ < 3 else [1, 2, 3])
    state = outgoing.state()
    states = {node: RecordDict(dict(context.state)) for node, context in party.contexts.items()}
    for one in (outgoing, new_outgoing(replica=Drive())):
        if one is not outgoing:
            one.restore(state)
        for node, context in party.contexts.items():
            context.state = RecordDict(dict(states[node]))
        sizes = []
        for round_ in (3, 4, 5):
            run_round(one, party, random_model(round_), [1, 2, 3])
            assert not one.traffic.again
            sizes.append((one.traffic.sent, sorted(one.traffic.forms), party.trained[2]["w"].tolist()))
        curve.append(sizes)
    assert curve[0] == curve[1]


@pytest.mark.parametrize("record", ["robustcomp.downlink.version", "robustcomp.downlink.replica", "robustcomp.downlink.nodes"])
def test_a_checkpoint_that_is_damaged_is_one_line(record: str) -> None:
    outgoing, party = new_outgoing(), Party(1)
    run_round(outgoing, party, random_model(1), [1])
    state = outgoing.state()
    state[record] = ConfigRecord({"version": 3})
    before = outgoing.state()
    with pytest.raises(ConfigurationError) as error:
        outgoing.restore(state)
    assert "\n" not in str(error.value)
    assert {name: dict(one) for name, one in outgoing.state().items()} == {name: dict(one) for name, one in before.items()}


def test_a_checkpoint_from_before_begins_anew() -> None:
    outgoing, party = new_outgoing(), Party(2)
    run_round(outgoing, party, random_model(1), [1, 2])
    outgoing.restore(RecordDict())
    assert len(run_round(outgoing, party, random_model(2), [1, 2])) == 2
    assert not outgoing.traffic.again, "nodes that hold a version that the server forgot build the first one anew"


def test_a_run_begins_without_what_the_last_one_left() -> None:
    outgoing, party = new_outgoing(), Party(2)
    for seed in (1, 2):
        run_round(outgoing, party, random_model(seed), [1, 2])
    outgoing.begin(None)
    fresh = Party(2)
    run_round(outgoing, fresh, random_model(3), [1, 2])
    assert outgoing.traffic.forms == {"replica": 2}
    assert not outgoing.traffic.again
    assert float((fresh.trained[1]["w"] - random_model(3)["w"]).norm()) < 0.12 * float(random_model(3)["w"].norm())
    other = new_outgoing()
    other.restore(outgoing.state())
    other.begin(None)
    assert other.state().keys() == outgoing.state().keys()
    run_round(other, fresh, random_model(4), [1, 2])
    assert not other.traffic.again, "it went on from the checkpoint"

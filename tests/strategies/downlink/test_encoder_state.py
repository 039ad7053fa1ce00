"""What the server knows of its nodes goes into checkpoints, and a run goes on from there or begins anew."""

from __future__ import annotations

import pytest
from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.errors import ConfigurationError
from tests.strategies.downlink.party import Party, new_encoder, random_model, run_round


def test_it_goes_on_from_a_checkpoint() -> None:
    party, curve = Party(3), []
    encoder = new_encoder(bits=1)
    for round_ in (1, 2, 3):
        run_round(encoder, party, random_model(round_), [1, 2] if round_ < 3 else [1, 2, 3])
    state = encoder.save()
    states = {node: RecordDict(dict(context.state)) for node, context in party.contexts.items()}
    for one in (encoder, new_encoder(bits=1)):
        if one is not encoder:
            one.resume(one.load(state))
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
    encoder, party = new_encoder(), Party(1)
    run_round(encoder, party, random_model(1), [1])
    state = encoder.save()
    state[record] = ConfigRecord({"version": 3})
    before = encoder.save()
    with pytest.raises(ConfigurationError) as error:
        encoder.resume(encoder.load(state))
    assert "\n" not in str(error.value)
    assert {name: dict(one) for name, one in encoder.save().items()} == {name: dict(one) for name, one in before.items()}


def test_a_checkpoint_from_before_begins_anew() -> None:
    encoder, party = new_encoder(), Party(2)
    run_round(encoder, party, random_model(1), [1, 2])
    encoder.resume(encoder.load(RecordDict()))
    assert len(run_round(encoder, party, random_model(2), [1, 2])) == 2
    assert not encoder.traffic.again, "nodes that hold a version that the server forgot build the first one anew"


def test_a_run_begins_without_what_the_last_one_left() -> None:
    encoder, party = new_encoder(), Party(2)
    for seed in (1, 2):
        run_round(encoder, party, random_model(seed), [1, 2])
    encoder.begin(None)
    fresh = Party(2)
    run_round(encoder, fresh, random_model(3), [1, 2])
    assert encoder.traffic.forms == {"quantised": 2}
    assert not encoder.traffic.again
    assert fresh.trained[1]["w"].equal(random_model(3)["w"])
    other = new_encoder()
    other.resume(other.load(encoder.save()))
    other.begin(None)
    assert other.save().keys() == encoder.save().keys()
    run_round(other, fresh, random_model(4), [1, 2])
    assert not other.traffic.again, "it went on from the checkpoint"

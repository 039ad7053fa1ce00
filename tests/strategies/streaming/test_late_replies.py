"""Stand-ins, late replies and asynchronous evaluation obey the rules of timely replies."""

from __future__ import annotations

import functools
import math

import pytest
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, QFedAvg

from flwr_robustcomp import configured_strategy
from flwr_robustcomp.errors import QuorumError
from flwr_robustcomp.strategies import median_metrics
from tests.strategies.streaming.timed_federation import ASYNCHRONOUS, NEVER, Site, TimedFederation, push_and_pull

NEXT = {"arrivals.deadline": 2.0, "arrivals.late": "next"}


def federation(seconds, options=ASYNCHRONOUS, strategy=None):
    build = functools.partial(configured_strategy, strategy or FedAvg(fraction_evaluate=0.0))
    return TimedFederation(build, options, [Site(train=time, evaluate=time) for time in seconds])


def evaluating(seconds, options=ASYNCHRONOUS):
    """Return a federation that expects two attackers, whose first two nodes report a false accuracy."""
    run = federation(seconds, options | {"strategy.trim": 2}, FedAvg(evaluate_metrics_aggr_fn=median_metrics))
    run.sites[0].accuracy = run.sites[1].accuracy = 0.0
    return run


def private():
    return DifferentialPrivacyServerSideFixedClipping(FedAvg(fraction_evaluate=0.0), 1e-6, 2.0, 5)


def test_under_privacy_the_buffers_of_a_stand_in_count_towards_its_norm():
    run = federation([2.5, 1, 1, 1, 1], NEXT, private())
    run.sites[0].scale, run.sites[0].buffer = 0.1, 1e6
    last = run.rounds(2)[-1]
    assert last.report.stand_ins == tuple(last.report.trimmed) == (1000,) and last.step < 1


@pytest.mark.slow
@pytest.mark.parametrize("filters", ["spectral", ""])
def test_shortened_stand_ins_do_not_lower_the_length_screen(filters):
    run = federation([1, 1, 1, 9, 9, 9], ASYNCHRONOUS | {"strategy.filters": filters, "strategy.trim": 1})
    run.sites[0].scale = 0.001
    assert not any(v.filter == "length-screen" for played in run.rounds(6) for v in played.report.filtered.values())


@pytest.mark.slow
@pytest.mark.parametrize("fault", [{"loss": math.nan}, {"fault": "garbage"}, {"fault": "error"}], ids=str)
def test_a_bad_late_reply_is_rejected_once(fault, monkeypatch):
    monkeypatch.setattr(QFedAvg, "aggregate_train", FedAvg.aggregate_train)  # its own is slow
    run = federation([3, 1, 1], strategy=QFedAvg(0.1, fraction_evaluate=0.0))
    run.round()
    run.sites[0] = Site(train=3, **fault)
    run.round()
    run.sites[0] = Site(train=3)
    rounds = run.rounds(5)
    assert sum(len(played.report.rejected) for played in rounds) == 1 and 1000 in rounds[-1].counted


@pytest.mark.slow
def test_a_late_request_for_the_whole_model_is_heeded_with_the_next_message():
    run = federation([3, 1, 1], ASYNCHRONOUS | {"arrivals.deadline": 2.0})
    run.rounds(4)
    run.lose_state(0)
    rounds = run.rounds(12)
    assert all(1000 in played.counted and not played.report.rejected for played in rounds)
    assert sum(len(played.report.resent) for played in rounds) == 1 and rounds[-1].report.staleness[1000] <= 5


@pytest.mark.parametrize("outage", ["unsent", "silent"])
def test_a_run_does_not_go_on_with_stand_ins_alone(outage):
    run = federation([1, 1, 1], ASYNCHRONOUS | {"policy.patience": 2})
    run.round()
    run.sites = [Site(train=NEVER)] * 3
    if outage == "unsent":
        run.clocked.push_messages = lambda messages: []
    assert [played.step for played in run.rounds(2)] == [0, 0]
    with pytest.raises(QuorumError):
        run.round()


def test_nothing_stands_in_for_a_node_that_cannot_be_sent_its_message():
    run = federation([1, 1, 1])
    run.round()
    push = run.clocked.push_messages
    run.clocked.push_messages = lambda messages: push([m for m in messages if m.metadata.dst_node_id != 1000])
    assert run.round().report.missed == [1000]


@pytest.mark.parametrize("how", ["asynchronous", "pulled", "private"])
def test_a_request_stays_marked_as_delivered(how):
    """Flower's simulation stores the very message that was pushed, and delivers it whenever that mark is empty."""
    run = federation([3, 1, 1, 1, 1], *(NEXT, private()) if how == "private" else ())
    push, requests = run.clocked.push_messages, []

    def deliver(messages):
        ids = push(messages)
        for message in messages:
            message.metadata.delivered_at = "earlier"
            requests.append(message.metadata)
        return ids

    run.clocked.push_messages, run.loop = deliver, push_and_pull if how == "pulled" else run.loop
    run.rounds(2)
    assert requests and all(request.delivered_at for request in requests)


# -- evaluation -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_attackers_who_answer_first_do_not_decide_the_median_and_slow_nodes_still_train():
    run = evaluating([0, 0, 1, 1.6, 4, 5, 6])
    assert [played.evaluated["accuracy"] for played in run.rounds(6)] == [0.9] * 6
    assert min(run.handled["train", i] for i in range(7)) >= 4


@pytest.mark.slow
@pytest.mark.parametrize("conduct", [{"evaluate": NEVER}, {"fault": "garbage"}, {"examples": 0}], ids=str)
def test_slow_nodes_evaluate_in_place_of_a_minority_that_gives_no_answer(conduct):
    run = evaluating([0, 0, 1, 1, 3, 3, 3])
    run.round()
    run.sites[:2] = [Site(**{"train": 0, "evaluate": 0} | conduct)] * 2
    for played in run.rounds(2):
        assert played.evaluated["robustcomp.told.accuracy"] == 5 and played.seconds[1] <= 6


def test_an_evaluation_that_a_deadline_leaves_to_the_attackers_has_no_metrics(caplog):
    run = evaluating([1] * 7, {"arrivals.deadline": 2.0})
    run.sites[3:] = [Site(evaluate=3)] * 4
    assert "accuracy" not in run.round().evaluated and "it takes 5" in caplog.text


def test_one_silent_node_of_three_neither_suppresses_the_metrics_nor_holds_every_round():
    run = federation([1, 1, 1], strategy=FedAvg())
    run.sites[0].evaluate = NEVER
    rounds = run.rounds(5)
    assert all("accuracy" in played.evaluated for played in rounds) and rounds[-1].seconds == (1, 1)

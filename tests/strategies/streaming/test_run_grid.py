"""A loop that pushes messages and pulls replies gets the rounds that `send_and_receive` gives."""

from __future__ import annotations

import functools
import weakref

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_robustcomp import Arrivals, Decompressed, L1Sign, NormThreshold, configured_strategy
from flwr_robustcomp.errors import ConfigurationError
from tests.strategies.streaming.slow_grid import SlowGrid
from tests.strategies.streaming.timed_federation import (
    ASYNCHRONOUS,
    LOOPS,
    Site,
    TimedFederation,
    push_and_pull,
    send_and_receive,
)
from tests.support.reading_strategy import APP, MODEL


def federation(options, loop, slow=3):
    sites = [Site(train=slow), *(Site() for _ in range(4))]
    run = TimedFederation(functools.partial(configured_strategy, FedAvg()), options, sites, loop)
    run.strategy.history.sampling.seed = 0
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "slow"),
    [(ASYNCHRONOUS, 4), ({"arrivals.deadline": 2.0, "arrivals.late": "next"}, 3), ({"arrivals.surplus": 1}, 3), ({}, 61.5)],
    ids=["asynchronous", "deadline", "surplus", "straggler"],
)
def test_every_loop_gives_the_same_run(options, slow):
    def outcome(loop):
        run = federation(options, loop, slow)
        run.round()
        run.lose_state(1)
        rounds = run.rounds(3)
        assert any(played.report.late for played in rounds)
        return [(p.step, p.seconds, p.evaluated, p.counted, p.report.rejected, p.report.bytes_sent) for p in rounds]

    first, *others = map(outcome, LOOPS)
    assert others == [first, first]


def polling_start(clock):
    def start(self, grid, initial_arrays, num_rounds=3, timeout=3600, *_):
        for number in range(1, num_rounds + 1):
            pending = set(grid.push_messages(self.configure_train(number, initial_arrays, ConfigRecord(), grid)))
            replies, end = [], clock.now + timeout
            while pending and clock.now < end:
                clock.sleep(1.0)
                replies += grid.pull_messages(message_ids=pending)
                pending -= {reply.metadata.reply_to_message_id for reply in replies}
            self.aggregate_train(number, replies)
        return Result()

    return start


@pytest.mark.parametrize("whose", ["flower's", "the user's"])
@pytest.mark.parametrize("timeout", [5, 3600])
def test_a_polling_start_keeps_the_deadline_its_own_timeout_and_the_download_limit(whose, timeout, clock, monkeypatch):
    limits, options = [], {"compressor": L1Sign(), "arrivals": Arrivals(deadline=20.0)}
    monkeypatch.setattr(
        "flwr_robustcomp.strategies.streaming.downloads.announced", lambda grid, requests, most: limits.append(most.total)
    )
    if whose == "flower's":
        monkeypatch.setattr(Strategy, "start", polling_start(clock))
        strategy = NormThreshold(**options)
    else:
        strategy = Decompressed(type("Polling", (FedAvg,), {"start": polling_start(clock)})(), **options)
    strategy.start(SlowGrid(clock, lambda _, i: 1e9 if i == 3 else 1.0, APP, 4, polled=True), MODEL, 2, timeout)
    assert clock.now == 2 * min(20, timeout) and limits == [strategy.receiver.largest_reply().total]
    assert [(report.late, report.rejected) for report in strategy.reports] == [((1003,), ())] * 2


@pytest.mark.parametrize("send", [send_and_receive, push_and_pull])
def test_a_loop_may_send_a_round_in_batches(send):
    run = federation({}, lambda grid, messages: [*send(grid, messages[:2]), *send(grid, messages[2:])])
    run.round()
    for i in range(5):
        run.lose_state(i)
    assert len((played := run.round()).counted) == len(played.report.resent) == 5


def test_the_apps_own_messages_pass_and_take_no_late_reply_away():
    run = federation(ASYNCHRONOUS, push_and_pull, slow=4)
    run.rounds(2)
    (key,) = run.grid.push_messages([Message(RecordDict(), 1001, "evaluate")])
    run.clocked._now += 10
    assert [reply.metadata.reply_to_message_id for reply in run.grid.pull_messages()] == [key]
    assert run.round().report.staleness == {1000: 1}


@pytest.mark.parametrize("loop", [send_and_receive, push_and_pull])
def test_the_strategy_does_not_keep_downloads_alive_after_the_run(loop):
    run = federation(ASYNCHRONOUS, loop, slow=9)
    run.rounds(2)
    downloads = weakref.ref(run.grid._link.downloads)
    del run.grid
    assert downloads() is None


def test_a_loop_that_goes_round_the_runs_grid_is_told(caplog):
    run = federation(ASYNCHRONOUS, lambda _, messages: run.inner.send_and_receive(messages))
    with pytest.raises(ConfigurationError, match=r"arrivals\.asynchronous"):
        run.rounds(2)
    assert caplog.text.count("straggler cut-off are off") == 1

"""Nodes of a SuperLink restart at any moment, on a virtual clock: no round is lost, and no node is rejected."""

from __future__ import annotations

import copy
import math
import signal
import sys
from datetime import UTC, datetime
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.strategies.nodes import sampling
from flwr_robustcomp.strategies.streaming.outages import RESTART_TIME
from flwr_robustcomp.wire.flower import addressed, assume_identity, envelope, private_copy
from flwr_robustcomp.wire.flower.callers import flowers_loop
from tests.strategies.streaming.timed_federation import SHAPE
from tests.support.effort import effort
from tests.wire.flower.superlink import Superlink

NODES = (11, 12, 13)
WORK, UPLOAD = 6.0, 3.0
"""Seconds after which a reply is announced, and for which its upload then lasts."""

client = ClientApp(mods=[configured_mod])


@client.train()
def train(message, context):
    arrays = ArrayRecord([message.content["arrays"]["0"].numpy() / 2])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1, "score": 1.0})}), reply_to=message)


class Federation:
    """An outage is a node, the time at which it dies, that at which the SuperLink notices, and that of its return."""

    def __init__(self, clock, outages, options):
        assume_identity(1)
        self.clock, self.outages, self.link = clock, outages, Superlink()
        self.config = {f"robustcomp.{key}": value for key, value in options.items()}
        self.jobs, self.contexts, self.asked, self.pretends = [], {}, [], None
        self.trained = []
        grid = self.link.grid()
        vars(grid).update(push_messages=self._push, get_nodes=self._nodes)
        vars(grid)["get_node_ids"] = lambda: [node.node_id for node in self._nodes()]
        self.strategy = configured_strategy(FedAvg(min_available_nodes=1, min_evaluate_nodes=1, min_train_nodes=1), self.config)
        self.grid = self.strategy.begin(grid)
        self.model = ArrayRecord([np.random.default_rng(0).normal(size=SHAPE).astype("f")])

    def _since(self, node):
        return max((back for one, _, _, back in self.outages if one == node and back <= self.clock.now), default=0.0)

    def _lives(self, node, start, end):
        return not any(one == node and dies <= end and back > start for one, dies, _, back in self.outages)

    def _nodes(self):
        self._work()
        offline = {node for node, _, noticed, back in self.outages if noticed <= self.clock.now < back}
        since = {node: datetime.fromtimestamp(self._since(node), UTC).isoformat() for node in NODES if node not in offline}
        return [SimpleNamespace(node_id=node, last_activated_at=at, public_key=b"", owner_aid="") for node, at in since.items()]

    def _push(self, messages):
        for message in messages:
            request = addressed(private_copy(message.content), copy.copy(envelope(message, message.object_id)))
            message.metadata.created_at = self.clock.now
            self.asked.append(request.metadata.dst_node_id)
            self.jobs.append(SimpleNamespace(request=request, at=self.clock.now))
            if flowers_loop() and not self._lives(request.metadata.dst_node_id, self.clock.now, self.clock.now):
                self.link.queued.add(message.metadata.message_id)
                self.jobs[-1].at = math.inf
        return [message.metadata.message_id for message in messages]

    def _work(self):
        for job in self.jobs:
            key, node = job.request.metadata.message_id, job.request.metadata.dst_node_id
            if key in self.link.queued and self._lives(node, self.clock.now, self.clock.now):
                self.link.queued.remove(key)
                job.at = self._since(node)
        for job in [job for job in self.jobs if job.at + WORK <= self.clock.now]:
            self.jobs.remove(job)
            node = job.request.metadata.dst_node_id
            if node == self.pretends:
                self.link.announce(Message(Error(5, "Error: Node Unavailable"), reply_to=job.request))
            elif self._lives(node, job.at, job.at + WORK):
                context = self.contexts.setdefault((node, self._since(node)), Context(1, node, {}, RecordDict(), self.config))
                reply = client(job.request, context)
                self.trained += [node] if job.request.metadata.message_type == "train" else []
                self.link.announce(reply)
                if not self._lives(node, job.at, job.at + WORK + UPLOAD):
                    self.link.missing.add(reply.metadata.message_id)

    def _push_and_pull(self, messages):
        ids, replies = list(self.grid.push_messages(messages)), []
        while len(replies) < len(ids):
            self.clock.sleep(1)
            replies += self.grid.pull_messages(ids)
        return replies

    def round(self, *, own_loop=False):
        exchange = self._push_and_pull if own_loop else self.grid.send_and_receive
        strategy, grid, number = self.strategy, self.grid, len(self.strategy.reports) + 1
        messages = strategy.configure_train(number, self.model, ConfigRecord(), grid)
        self.model = strategy.aggregate_train(number, exchange(messages))[0] or self.model
        messages = strategy.configure_evaluate(number, self.model, ConfigRecord(), grid)
        return strategy.reports[-1], strategy.aggregate_evaluate(number, exchange(messages))


@pytest.fixture(autouse=True)
def _sampling_on_the_clock(clock, monkeypatch):
    monkeypatch.setattr(sampling, "time", clock)
    monkeypatch.setattr("flwr.serverapp.strategy.strategy_utils.sleep", clock.sleep)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(6, 150)))
def test_restarts_cost_no_round_even_if_it_needs_every_node(clock, seed):
    rng, outages = np.random.default_rng(seed), []
    for node in NODES:
        dies = rng.uniform(3, 30)
        noticed = dies + rng.choice([0, 60])  # after SIGTERM or SIGKILL
        outages.append((node, dies, noticed, noticed + rng.choice([0.01, 5, 100])))
    federation = Federation(clock, outages, {"policy.quorum": len(NODES)})
    for _ in range(3):
        report, evaluated = federation.round(own_loop=seed % 3 == 2)
        assert not report.skipped and not report.rejected and not report.late and not report.findings
        assert evaluated["score"] == 1 and not evaluated["robustcomp.evaluations-rejected"]


@pytest.mark.parametrize("dies", [3.0, WORK + 3], ids=["training", "upload"])
def test_a_node_that_stays_away_is_late_and_no_round_waits_for_it(clock, dies):
    report, _ = Federation(clock, [(11, dies, dies, math.inf)], {}).round()
    assert report.late == (11,) and not report.rejected and not report.skipped and clock.now < 60


def test_a_round_that_needs_a_node_gives_it_up_in_the_end(clock):
    report, _ = Federation(clock, [(11, 3, 3, math.inf)], {"policy.quorum": 3}).round()
    assert report.skipped and report.late == (11,) and RESTART_TIME < clock.now < 2 * RESTART_TIME


def test_a_small_sample_waits_for_nobody_while_all_nodes_are_online(clock):
    federation = Federation(clock, [], {"policy.quorum": 3})
    federation.round()
    federation.strategy.fraction_train = 0.5
    report, _ = federation.round()
    assert report.skipped and clock.now < RESTART_TIME


def test_a_message_that_is_lost_again_is_sent_again(clock):
    """The second one is a resend of the model, for which the node asks because it has lost its replica."""
    federation = Federation(clock, outages := [], {"policy.quorum": 3})
    first, _ = federation.round()
    outages += [(11, at, at, at + 1) for at in (clock.now + 1, clock.now + 3 * WORK - 3)]
    federation.asked.clear()
    report, _ = federation.round()
    assert len(report.kept) == len(first.kept) and not report.rejected
    assert federation.asked.count(11) == federation.asked.count(12) + 3


def test_a_node_that_pretends_outages_is_rejected_after_a_few_messages(clock):
    federation = Federation(clock, [], {"policy.quorum": 3})
    federation.pretends = 11
    report, _ = federation.round()
    assert [rejection.node_id for rejection in report.rejected] == [11] and federation.asked.count(11) <= 6


@pytest.mark.parametrize(("noticed", "back"), [(8, 12), (8, 100), (30, 30.01), (30, 33), (60, 200)])
def test_a_node_that_was_down_when_it_was_asked_trains_once(clock, noticed, back):
    federation = Federation(clock, [(11, 0, noticed, back)], {"policy.quorum": 3})
    report, _ = federation.round()
    assert not report.skipped and not report.late and sorted(federation.trained) == list(NODES)


def test_a_node_that_returns_after_its_round_does_not_train_for_it(clock):
    federation = Federation(clock, [(11, 0, 8, 100)], {})
    federation.round()
    clock.sleep(200)
    federation.round()
    assert federation.trained.count(11) == 1


@pytest.mark.parametrize("own_loop", [False, True])
@pytest.mark.parametrize("stopped_at", [WORK, 3 * WORK])
def test_a_stopped_run_is_interrupted_at_once_and_aggregates_nothing(clock, own_loop, stopped_at):
    errors = pytest.importorskip("flwr.supercore.error")
    if not hasattr(errors.ApiErrorCode, "RUNTIME_AUTHENTICATION_FAILED"):
        pytest.skip("this Flower interrupts the run itself")
    federation = Federation(clock, [(11, 0, 60, 100)], {})

    def work(work=federation._work):
        if clock.now > stopped_at:
            raise errors.FlowerError(errors.ApiErrorCode.RUNTIME_AUTHENTICATION_FAILED, "Authentication failed.")
        work()

    federation._work = work
    handler = signal.signal(signal.SIGINT, lambda *_: sys.exit())
    try:
        with pytest.raises(SystemExit):
            federation.round(own_loop=own_loop)
    finally:
        signal.signal(signal.SIGINT, handler)
    assert clock.now < stopped_at + 5 and not federation.strategy.reports

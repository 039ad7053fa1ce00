"""Nodes on a virtual clock whose speed and conduct a test changes between rounds, and three ways to drive their Grid."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from types import SimpleNamespace

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp import configured_mod
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid

SHAPE = (136, 128)
GOAL = np.random.default_rng(0).normal(size=SHAPE)
NEVER = 1e9
ASYNCHRONOUS = {"arrivals.asynchronous": True}


def run_config(options):
    return {f"robustcomp.{key}": value for key, value in (options | {"uncompressed": "running_mean"}).items()}


@dataclass
class Site:
    """A node's conduct. An honest update has the norm 1, and an honest accuracy is 0.9."""

    train: float = 1.0  # seconds
    evaluate: float = 1.0
    scale: float = 1.0
    buffer: float = 0.0
    accuracy: float = 0.9
    loss: float = 1.0
    examples: int = 10
    fault: str | None = None  # "error" or "garbage"


def send_and_receive(grid, messages):
    return grid.send_and_receive(messages, timeout=3600)


def push_and_pull(grid, messages):
    """Wait for every node that is online."""
    messages, replies = list(messages), []
    pending = dict(zip(grid.push_messages(messages), (message.metadata.dst_node_id for message in messages), strict=True))
    for _ in range(10_000):
        for reply in grid.pull_messages(reply_to_message_ids=pending):
            assert pending.pop(reply.metadata.reply_to_message_id) == reply.metadata.src_node_id
            replies.append(reply)
        if set(grid.get_node_ids()).isdisjoint(pending.values()):
            return replies
    raise AssertionError("the round does not end")


def push_singly_and_pull_all(grid, messages):
    ids, replies = [key for message in messages for key in grid.push_messages([message])], []
    while len(replies) < len(ids):
        replies += grid.pull_messages()
    return replies


LOOPS = [send_and_receive, push_and_pull, push_singly_and_pull_all]


class TimedFederation:
    """Runs one round at a time. Node 1000 + i behaves as ``sites[i]``."""

    def __init__(self, build, options, sites, loop=send_and_receive):
        self.sites, self.loop, self.handled = sites, loop, Counter()
        self._rng, self._kind, self._restarts = np.random.default_rng(1), {}, {}
        app = ClientApp(mods=[self._outermost, configured_mod])
        app.train()(self._train)
        app.evaluate()(self._evaluate)
        self.inner = InProcessGrid(app, len(sites), run_config=run_config(options))
        self.inner.get_nodes = lambda: [SimpleNamespace(node_id=n, last_activated_at=at) for n, at in self._restarts.items()]
        self.clocked = ClockedGrid(self.inner, lambda i, _: getattr(self.sites[i], self._kind[i]))
        self.strategy = build(run_config(options))
        self.grid = self.strategy.begin(self.clocked, whole=False)
        start = self._rng.normal(size=SHAPE).astype("f")
        self.model = ArrayRecord({"weight": Array(start), "running_mean": Array(np.zeros(8, "f"))})

    def _outermost(self, message, context, call_next):
        i = context.node_config["partition-id"]
        site, self._kind[i] = self.sites[i], message.metadata.message_type
        self.handled[self._kind[i], i] += 1
        reply = call_next(message, context)
        if site.fault == "garbage":
            reply.content["more-metrics"] = MetricRecord()
        if site.buffer and "arrays" in reply.content:
            reply.content["arrays"]["running_mean"] = Array(np.full(8, site.buffer, "f"))
        return reply

    def _site(self, context):
        if (site := self.sites[context.node_config["partition-id"]]).fault == "error":
            raise MemoryError
        return site

    def _train(self, message, context):
        site, arrays = self._site(context), message.content["arrays"]
        step = GOAL - (w := arrays["weight"].numpy()) + self._rng.normal(size=SHAPE)
        trained = ArrayRecord({**arrays, "weight": Array((w + site.scale * step / np.linalg.norm(step)).astype("f"))})
        metrics = MetricRecord({"num-examples": site.examples, "train_loss": site.loss, "accuracy": site.accuracy})
        return Message(RecordDict({"arrays": trained, "metrics": metrics}), reply_to=message)

    def _evaluate(self, message, context):
        site = self._site(context)
        metrics = MetricRecord({"num-examples": site.examples, "accuracy": site.accuracy})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def lose_state(self, i):
        self.inner.node_states()[1000 + i].clear()

    def restart(self, i):
        """Make a node lose its state and the message that it works on, and reconnect."""
        self.lose_state(i)
        self._restarts[1000 + i], due = datetime.now(UTC).isoformat(), self.clocked._due
        due |= {key: (NEVER, reply) for key, (_, reply) in due.items() if reply.metadata.src_node_id == 1000 + i}

    def round(self):
        strategy, grid, clock = self.strategy, self.grid, self.clocked.virtual_clock
        number, begun, before = len(strategy.reports) + 1, clock(), {name: x.numpy() for name, x in self.model.items()}
        messages = strategy.configure_train(number, self.model.copy(), ConfigRecord(), grid)
        arrays, trained = strategy.aggregate_train(number, self.loop(grid, messages))
        self.model, between = arrays or self.model, clock()
        messages = strategy.configure_evaluate(number, self.model, ConfigRecord(), grid)
        evaluated, report = strategy.aggregate_evaluate(number, self.loop(grid, messages)), strategy.reports[-1]
        return SimpleNamespace(
            report=report,
            counted=sorted([*report.kept, *report.trimmed, *report.spent]),
            step=math.hypot(*(np.linalg.norm(self.model[name].numpy() - x) for name, x in before.items())),
            trained=trained or {},
            evaluated=evaluated or {},
            seconds=(between - begun, clock() - between),
        )

    def rounds(self, count):
        return [self.round() for _ in range(count)]

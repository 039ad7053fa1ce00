"""A round of one server process that reads the replies of up to 10,000 nodes as they arrive."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from flwr.app import ConfigRecord, Message, MetricRecord
from flwr.clientapp import ClientApp

from benchmarks.harness.report import Section, Table, Target, megabytes, milliseconds, spread
from benchmarks.harness.trained import MLP, SMALL
from benchmarks.harness.worker import Measurement, Step, Worker
from flwr_robustcomp import L1Sign, NormThreshold, wire
from flwr_robustcomp.compressors import Payload
from flwr_robustcomp.flower import envelope
from flwr_robustcomp.flower.quick_reply import ArrayFields, quick_reply
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.run import quiet_flower

__all__ = ["measure", "prepare"]

_TRIM = 0.11
_DIFFERENT = 64
"""Replies that differ; the others are copies of them, each in memory of its own."""


def measure(quick: bool) -> Section:
    """Measure rounds whose replies come one after the other."""
    shapes, sizes, repetitions = (SMALL, (20, 40), 2) if quick else (MLP, (1000, 10_000), 3)
    d = sum(math.prod(shape) for shape in shapes)
    found: dict[int, list[Measurement]] = {}
    for nodes in sizes:  # one after the other: the largest needs a gigabyte
        with Worker("benchmarks.speed.arriving:prepare", nodes=nodes, shapes=shapes) as worker:
            worker.measure()  # warm up
            found[nodes] = [worker.measure() for _ in range(repetitions)]
    seconds = {nodes: statistics.median(m.value["seconds"] for m in ms) for nodes, ms in found.items()}
    beyond = {nodes: statistics.median(m.extra_bytes - m.value["replies"] for m in ms) for nodes, ms in found.items()}
    rows = [
        (
            f"{nodes:,}",
            megabytes(ms[0].value["replies"]),
            spread([m.value["seconds"] for m in ms]),
            milliseconds(seconds[nodes] / nodes),
            megabytes(max(0, beyond[nodes])),
        )
        for nodes, ms in found.items()
    ]
    columns = ("nodes", "all replies", "processor time: median (range)", "a node", "memory beyond the replies")
    many = max(sizes)
    return Section(
        "Ten thousand nodes, read as they arrive",
        f"One round of `NormThreshold`, L1Sign, trim {_TRIM:.0%}, d = {d:,} (float32), in one process and one thread. A Grid "
        "makes each reply when it is pulled, and keeps none. Processor time is that from the first reply to the new model, "
        "without the making of replies; others on the machine lengthen it less than they lengthen time on a clock. Memory is "
        "the peak of the resident set above what it was before the round, less the packed replies, which the round keeps.",
        [Table(f"A round, d = {d:,}", columns, rows)],
        [
            Target(f"{many:,} nodes: processor time", "3 s", milliseconds(seconds[many]), seconds[many] <= 3),
            Target(f"{many:,} nodes: beyond the replies", "1.5 GB", megabytes(beyond[many]), beyond[many] <= 1.5e9),
        ],
    )


class _Uplink(InProcessGrid):
    """Makes replies as they are pulled."""

    def __init__(self, nodes: int, replies: list[ArrayFields]) -> None:
        super().__init__(ClientApp(), nodes)
        self._made = replies
        self._metrics = MetricRecord({"num-examples": 1})
        self._open: dict[str, Message] = {}
        self.seconds = 0.0

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Remember whom to answer."""
        self._open = {envelope(message, self._next_message_id()).message_id: message for message in messages}
        return list(self._open)

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        started = time.process_time()
        came = [self._reply(self._open.pop(one)) for one in wanted or () if one in self._open]
        self.seconds += time.process_time() - started
        return came

    def _reply(self, asked: Message) -> Message:
        dtype, shape, stype, data = self._made[asked.metadata.dst_node_id % _DIFFERENT]
        fields = (dtype, shape, stype, bytes(bytearray(data)))  # bytes of its own
        return quick_reply(asked, {wire.MODEL_ARRAY: fields}, self._metrics, {}, asked.metadata.created_at)


def prepare(nodes: int, shapes: list[list[int]]) -> Step:
    """Make a model and what nodes reply to it; every repetition is a round of its own."""
    torch.set_num_threads(1)
    rng = np.random.default_rng(0)
    model = {f"w{i}": torch.from_numpy(rng.standard_normal(shape, dtype=np.float32)) for i, shape in enumerate(shapes)}
    arrays = wire.to_arrays(model)
    d = sum(tensor.numel() for tensor in model.values())
    made = []
    for _ in range(_DIFFERENT):
        body = np.packbits(rng.integers(0, 2, d, dtype=np.bool_), bitorder="little").tobytes()
        scale = float(np.float32(rng.uniform(0.5, 1.5)))
        made.append(wire.packed_fields(Payload((d,), torch.float32, (scale,), body), L1Sign()))
    uplink = _Uplink(nodes, made)
    strategy = NormThreshold(compressor=L1Sign(), trim=_TRIM, fraction_evaluate=0.0)
    grid = strategy.begin(uplink, None, whole=False)

    def arm() -> Callable[[], dict[str, Any]]:
        with quiet_flower():
            replies = grid.send_and_receive(strategy.configure_train(1, arrays, ConfigRecord(), grid))
        uplink.seconds = 0.0

        def timed() -> dict[str, Any]:
            started = time.process_time()
            with quiet_flower():
                result, _ = strategy.aggregate_train(1, replies)
            seconds = time.process_time() - started - uplink.seconds
            if result is None or len(strategy.reports[-1].kept) != nodes - math.ceil(_TRIM * nodes):
                raise RuntimeError("the round did not keep whom it should")
            return {"seconds": seconds, "replies": nodes * len(made[0][3])}

        return timed

    return arm

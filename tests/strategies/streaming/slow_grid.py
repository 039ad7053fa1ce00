"""Nodes that take their time, on a clock that only moves when somebody waits."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from flwr.app import Message

from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.replies import receiver
from flwr_robustcomp.strategies.server import transport
from flwr_robustcomp.strategies.streaming import grid as streaming_grid

__all__ = ["Clock", "Delay", "SlowGrid"]

Delay = Callable[[int, int], float]
"""Seconds that a node takes, by the number of the push, from 1, and the partition; infinite for one that never answers."""


class Clock:
    """Stands in for the module `time`."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        for module in (receiver, transport, streaming_grid):
            patch.setattr(module, "time", self)

    def monotonic(self) -> float:
        return self.now

    time = monotonic

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class SlowGrid(InProcessGrid):
    """Replies that can be pulled some time after the push.

    Parameters
    ----------
    clock : Clock
        The time.
    delay : Delay
        How long a node takes.
    polled : bool
        Whether the grid can only be asked again and again, as Flower's.
    """

    def __init__(self, clock: Clock, delay: Delay, *args: Any, polled: bool = False, **more: Any) -> None:
        super().__init__(*args, **more)
        self._clock, self._delay = clock, delay
        self._due: dict[str, float] = {}
        self._pushes = 0
        if polled:
            self.wait_for_any = None  # type: ignore[assignment, method-assign]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        sent = list(messages)
        self._pushes += bool(sent)
        ids = list(super().push_messages(sent))
        for message_id, message in zip(ids, sent, strict=True):
            late = self._delay(self._pushes, self.partition_of[message.metadata.dst_node_id])
            self._due[message_id] = self._clock.now + late
        return ids

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        ids = list(self._due) if wanted is None else wanted
        return super()._pull([one for one in ids if self._due.get(one, math.inf) <= self._clock.now])

    def wait_for_any(self, message_ids: Iterable[str], timeout: float | None) -> bool:
        left = math.inf if timeout is None else timeout
        due = [self._due[one] - self._clock.now for one in message_ids]
        if min(left, *due) == math.inf:
            return False
        self._clock.sleep(max(0.0, min(left, *due)))
        return True

"""`ClockedGrid`: simulated training and transfer times on a virtual clock."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.wire.downlink.records import array_bytes
from flwr_robustcomp.wire.flower.callers import loops_timeout
from flwr_robustcomp.wire.flower.grids import PassingGrid


class ClockedGrid(PassingGrid):
    """Wrap a Grid to delay replies on a virtual clock, so that timing does not depend on the machine or the engine.

    Each reply is computed at once and withheld until it is due. Its delay is ``seconds(partition_id, size)``, where the size is
    the bytes of message and reply together. The clock advances only while the server waits.
    """

    whole_rounds = False  # regardless of the wrapped Grid

    def __init__(self, grid: Grid, seconds: Callable[[int, int], float]) -> None:
        super().__init__(grid)
        self._seconds = seconds
        self._now = 0.0
        self._due: dict[str, tuple[float, Message]] = {}

    def virtual_clock(self) -> float:
        """Return the virtual seconds since this Grid was created. Strategies use this instead of the system clock."""
        return self._now

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Compute the replies at once, and hold each until its simulated delay has passed; return the messages' ids."""
        sent = list(messages)
        replies = {reply.metadata.reply_to_message_id: reply for reply in self._grid.send_and_receive(sent)}
        for message in sent:
            reply = replies[message.metadata.message_id]
            size = array_bytes(message.content)
            if not reply.has_error():
                size += array_bytes(reply.content)
            delay = self._seconds(self.partition_of[message.metadata.dst_node_id], size)
            self._due[message.metadata.message_id] = (self._now + delay, reply)
        return [message.metadata.message_id for message in sent]

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:  # type: ignore[override]  # it needs ids
        """Return the replies to these messages whose simulated delay has passed, each once."""
        if loops_timeout() is not None:  # Flower's loop knows no virtual clock, so it gets all, as from send_and_receive
            return [self._due.pop(key)[1] for key in message_ids]
        return [self._due.pop(key)[1] for key in message_ids if self._due[key][0] <= self._now]

    def wait_for_any(self, message_ids: Iterable[str], timeout: float | None) -> bool:
        """Advance the virtual clock until one of these messages is answered or ``timeout`` has passed; always return True."""
        end = math.inf if timeout is None else self._now + timeout
        self._now = max(self._now, min([end, *(self._due[key][0] for key in message_ids)]))
        return True

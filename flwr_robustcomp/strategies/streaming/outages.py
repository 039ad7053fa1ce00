"""`Outages`: a message that a restart has lost is sent again, and its node is not at fault."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.strategies.report import UNAVAILABLE
from flwr_robustcomp.wire.flower import REPLY_UNAVAILABLE, Metadata
from flwr_robustcomp.wire.flower.announced import is_queued
from flwr_robustcomp.wire.flower.grids import online_since
from flwr_robustcomp.wire.flower.stopping import ending_if_stopped

RESTART_TIME = 300.0
"""Seconds that a round waits for nodes without which it would be lost. A SuperLink shuts a killed node out for one minute."""

_RESENDS = 2
"""How often a node gets a round's message again. Any node can pretend to have lost it."""

_LOOK = 2.0
"""Seconds between two looks at the nodes that are online."""


class Outages:
    """Follows the messages of a round on a SuperLink through restarts of their nodes.

    A node that restarts loses its message. The SuperLink reports that only if it is polled while the node is offline, and not
    at all once the upload has begun. So a message also counts as lost if its node has left or reconnected since it was sent.
    One that still waited on the SuperLink at the last look is not lost by a reconnection, because the node then takes it.

    ``needed`` is the fewest answers with which the round counts. ``on_resend`` gets each message that is sent again.

    Attributes
    ----------
    away : dict of int to Message
        The lost messages, by the ids of the nodes that have not come back.
    """

    def __init__(self, grid: Grid, clock: Callable[[], float], needed: int, on_resend: Callable[[Message], None]) -> None:
        self._grid, self._clock, self.needed, self._on_resend = grid, clock, needed, on_resend
        self.away: dict[int, Message] = {}
        self._sent: dict[str, tuple[Message, float | None]] = {}  # each with the time at which its node had connected
        self._unseen: set[str] = set()  # the messages that were sent since the last look
        self._queued: set[str] = set()  # those that no node had taken at that look
        self._losses: Counter[int] = Counter()
        self._online: dict[int, float] = {}
        self._looked_at = self._lost_at = -math.inf
        self._look()

    def _look(self) -> bool:
        """Note the nodes that are online; return whether the SuperLink has answered."""
        self._looked_at = self._clock()
        queued = {key for key in self._queued | self._unseen if is_queued(self._grid, self._sent[key][0].metadata)}
        try:
            with ending_if_stopped():
                self._online = online_since(self._grid) or dict.fromkeys(self._grid.get_node_ids(), 0.0)
        except Exception:  # noqa: BLE001 (a SuperLink that is ending can fail in any way)
            return False
        self._note_connections({key: self._sent[key][0] for key in self._queued | queued})
        self._queued = queued
        self._unseen = set()
        return True

    def refresh(self) -> bool:
        """Look at the nodes again if that is due; return whether that has happened."""
        return self._clock() >= self._looked_at + _LOOK and self._look()

    def follow(self, messages: Mapping[str, Message]) -> None:
        """Keep messages that have just been sent, by their ids."""
        self._unseen.update(messages)
        self._note_connections(messages)

    def _note_connections(self, messages: Mapping[str, Message]) -> None:
        self._sent |= {key: (message, self._online.get(message.metadata.dst_node_id)) for key, message in messages.items()}

    def interrupted(self, waiting: Mapping[str, Metadata]) -> list[Metadata]:
        """Return those of the unanswered requests whose nodes have left or reconnected since."""
        return [request for key, request in waiting.items() if self._is_interrupted(key)]

    def _is_interrupted(self, key: str) -> bool:
        message, since = self._sent[key]
        return since is None or self._online.get(message.metadata.dst_node_id) != since

    def took(self, reply: Message) -> bool:
        """If a reply only says that its request was lost in an outage, keep that for the node's return, and return True."""
        key = reply.metadata.reply_to_message_id
        if key not in self._sent or not reply.has_error() or reply.error.code not in UNAVAILABLE:
            return False
        message, _ = self._sent[key]
        node = message.metadata.dst_node_id
        # A reply that cannot be downloaded is its node's fault, unless that node or the SuperLink has gone meanwhile.
        is_lost = reply.error.code != REPLY_UNAVAILABLE or not self._look() or self._is_interrupted(key)
        if not is_lost or self._losses[node] == _RESENDS:
            return False
        self._losses[node] += 1
        self.away[node], self._lost_at = message, self._clock()
        if not self._is_interrupted(key):  # the SuperLink knows better than the last look
            del self._online[node]
        return True

    def returned(self) -> list[Message]:
        """Hand out the lost messages of the nodes that are online again."""
        nodes = sorted(self.away.keys() & self._online.keys())
        for node in nodes:
            self._on_resend(self.away[node])
        return [self.away.pop(node) for node in nodes]

    def are_needed(self, answered: set[int], pending: Iterable[Metadata]) -> bool:
        """Whether the round lacks answers that the ``pending`` requests and the nodes that are away can still bring."""
        expected = {*self.away, *(request.dst_node_id for request in pending)}
        return len(answered - expected) < self.needed <= len(answered | expected)  # a request for the model is no answer

    def awaited_until(self, answered: set[int], pending: Iterable[Metadata]) -> float:
        """Return the clock time until which the round waits for the nodes that are away."""
        if self.away and (self.away.keys() & self._online.keys() or self.are_needed(answered, pending)):
            return self._lost_at + RESTART_TIME
        return -math.inf

"""Requests whose round has gone on without their replies, and the replies that come all the same."""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from flwr.app import Message

from flwr_robustcomp.flower import LOG, Metadata
from flwr_robustcomp.strategies.report import UNAVAILABLE

__all__ = ["LateReply", "Overdue", "kind_of"]


_LOST = 3
"""Rounds stop waiting for a node that was late so many times in a row."""


@dataclass(frozen=True, slots=True)
class LateReply:
    """A reply to a round that has gone on without it.

    Attributes
    ----------
    node_id : int
        The node that was asked.
    seconds : float
        How long after the end of its round the reply was there, at most.
    message : Message or None
        The reply; None where late replies are dropped.
    """

    node_id: int
    seconds: float
    message: Message | None


@dataclass(frozen=True, slots=True)
class _Request:
    """An unanswered request: when it was sent and left behind, and how many seconds its round allowed."""

    metadata: Metadata
    sent_at: float
    left_at: float
    allowed: float


class Overdue:
    """Tracks unanswered requests: which nodes are busy, and which are too slow to wait for.

    Late replies are fetched in any case: the SuperLink would keep them for hours.

    Parameters
    ----------
    keeps : bool
        Whether the replies are kept, or only who sent them and when.
    """

    def __init__(self, *, keeps: bool) -> None:
        self._keeps = keeps
        self._open: dict[str, _Request] = {}
        self._came: list[LateReply] = []
        self._queued: dict[int, list[_Request]] = {}
        # By node and kind of message: a quick evaluation does not show that a node trains in time.
        self._misses: defaultdict[int, Counter[str]] = defaultdict(Counter)
        self._reported: set[int] = set()

    def add(
        self, requests: Mapping[str, Metadata], sent_at: Mapping[str, float] | None = None, allowed: float = math.inf
    ) -> None:
        """Take the open requests of a round that ends now, by message id; ``allowed`` is how long it would have waited."""
        now = time.monotonic()
        for message_id, metadata in requests.items():
            self._open[message_id] = request = _Request(metadata, (sent_at or {}).get(message_id, now), now, allowed)
            self._queued.setdefault(metadata.dst_node_id, []).append(request)
            self.missed(metadata)

    def missed(self, request: Metadata) -> None:
        """Count a request that was not answered in its round."""
        self._misses[request.dst_node_id][kind_of(request)] += 1

    def answered(self, request: Metadata, reply: Message) -> None:
        """Record a reply that came in its round."""
        self._queued.pop(request.dst_node_id, None)  # nodes work in order, so older requests were lost
        if _is_of_the_node(reply):
            del self._misses[request.dst_node_id][kind_of(request)]
        else:
            self.missed(request)

    def lost(self, node_id: int, kind: str = "train") -> bool:
        """Whether a node has been late so often that rounds of this kind should not wait for it."""
        return self._misses[node_id][kind] > 0 and self._misses[node_id].total() >= _LOST

    def busy(self, node_id: int, retry_after: float) -> bool:
        """Whether a node is still working on an earlier round.

        A node that restarts loses its message. The SuperLink reports that only if it is polled while the node is offline. So a
        request is given up after ``retry_after`` seconds, the next one after twice as many, and so on.
        """
        queued = self._queued.get(node_id, [])
        return bool(queued) and time.monotonic() < queued[-1].left_at + retry_after * 2.0 ** (len(queued) - 1)

    def requests(self) -> dict[str, Metadata]:
        """Return the requests that may still be answered, by message id: a message lives no longer than its TTL."""
        now = time.time()
        for message_id, request in list(self._open.items()):
            if request.metadata.created_at + request.metadata.ttl <= now:
                self._close(message_id)
        return {message_id: request.metadata for message_id, request in self._open.items()}

    def took(self, reply: Message) -> bool:
        """Whether a reply is to one of these requests; it is then recorded as late."""
        if reply.metadata.reply_to_message_id not in self._open:
            return False
        request, now = self._close(reply.metadata.reply_to_message_id), time.monotonic()
        node, kind, seconds = request.metadata.dst_node_id, kind_of(request.metadata), now - request.sent_at
        if not _is_of_the_node(reply):
            return True
        if seconds <= request.allowed * (2 if self._keeps else 1):  # a kept reply counts in the next round
            del self._misses[node][kind]
        elif node not in self._reported:
            self._reported.add(node)
            LOG.warning(
                "\t> node %d took %.0f s to %s and rounds wait %.0f s, so it does not count. To wait for it, set "
                "robustcomp.arrivals.straggler_factor = 0 (None in Python), and any deadline or timeout above its time",
                *(node, seconds, kind, request.allowed),
            )
        if kind == "train" and not reply.has_error():
            self._came.append(LateReply(node, now - request.left_at, reply if self._keeps else None))
        return True

    def _close(self, message_id: str) -> _Request:
        request = self._open.pop(message_id)
        node = request.metadata.dst_node_id
        if node in self._queued and self._queued[node][-1] is request:
            del self._queued[node]
        return request

    def came(self) -> list[LateReply]:
        """Return the late replies to training messages since this was last asked."""
        came, self._came = self._came, []
        return came


def kind_of(request: Metadata) -> str:
    """Return a message's type without its action, such as ``"train"``."""
    return request.message_type.partition(".")[0]


def _is_of_the_node(reply: Message) -> bool:
    """Whether a node has answered itself: the SuperLink does so for one that is gone, or never uploads its reply."""
    return not (reply.has_error() and reply.error.code in UNAVAILABLE)

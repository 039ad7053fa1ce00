"""The replies of a round, each read as soon as it is there; what comes of them does not depend on their order."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Generic, TypeVar, cast

from flwr.app import Message

from flwr_robustcomp.flower import Metadata
from flwr_robustcomp.strategies.replies.common import Rejected, rejections, sender
from flwr_robustcomp.strategies.report import STRANGERS, Reason, Rejection
from flwr_robustcomp.strategies.streaming.stream import Stream, bursts_of

__all__ = ["Inbox"]

T = TypeVar("T")


@dataclass(slots=True)
class _Node(Generic[T]):
    """What a node has sent in a round: one value at most is kept, however much it sends."""

    contents: int = 0
    value: T | None = None
    fault: list[Rejection] = field(default_factory=list)
    errors: list[Rejection] = field(default_factory=list)
    came: float = field(default_factory=time.monotonic)

    @property
    def accepted(self) -> bool:
        """Whether there is one reply, and a good one."""
        return self.contents == 1 and not self.errors and not self.fault

    def rejections(self, node_id: int) -> list[Rejection]:
        """Return why there is no value."""
        if not self.contents:
            return self.errors
        if (count := self.contents + len(self.errors)) > 1:
            return [Rejection(node_id, Reason.DUPLICATE, f"{count} replies in one round")]
        return self.fault


class Inbox(Generic[T]):
    """Reads replies and keeps what is made of them, not the messages.

    Parameters
    ----------
    requests : mapping of int to Metadata
        What each node was asked with.
    read : callable
        Makes a value of a node's reply. What it raises costs that reply.
    counts : callable
        Whether a value counts towards the replies that a round waits for.

    Notes
    -----
    Of two replies from one node both are rejected: nothing says which is meant. A node that answers with errors alone has one
    rejection for each, for the SuperLink answers for all lost nodes. What has no sender that can be read counts as the
    `STRANGERS`', and so does the end of replies that break off: those that came before are read.
    """

    def __init__(
        self, requests: Mapping[int, Metadata], read: Callable[[int, Message], T], counts: Callable[[T], bool] = lambda _: True
    ) -> None:
        self._asked = {request.message_id: node for node, request in requests.items() if request.message_id}
        self._read = read
        self._counts = counts
        self._nodes: dict[int, _Node[T]] = {}
        self._lost: list[Rejection] = []
        self._good = 0

    def take_all(self, replies: Iterable[Message], enough: int | None = None) -> None:
        """Read replies as they come.

        Parameters
        ----------
        replies : iterable of Message
            A `Stream`, or whatever else came back.
        enough : int, optional
            How many good ones suffice: a stream is then stopped, and what has come by then is read. By default all count.
        """
        try:
            for burst in bursts_of(replies):
                for message in burst:
                    self.take(message)
                if enough is not None and self._good >= enough and isinstance(replies, Stream):
                    replies.stop()
        except Exception as error:  # noqa: BLE001 - a Grid's own, in the middle of its replies
            self._lost += rejections(STRANGERS, [], error)

    def take(self, message: Message) -> None:
        """Read a reply."""
        try:
            node_id = sender(message, self._asked)
        except Exception as error:  # noqa: BLE001 - whatever a reply does, it costs that reply only
            self._lost += rejections(STRANGERS, [message], error)
            return
        if (node := self._nodes.get(node_id)) is None:
            node = self._nodes[node_id] = _Node()
        before = self._is_good(node)
        try:
            if message.has_error():
                node.errors += rejections(node_id, [message], Rejected(Reason.ERROR_REPLY, ""))
            else:
                node.contents += 1
                node.value = self._read(node_id, message)
        except Exception as error:  # noqa: BLE001 - as above
            node.contents = max(1, node.contents)
            node.fault = rejections(node_id, [message], error)
        self._good += self._is_good(node) - before

    def _is_good(self, node: _Node[T]) -> bool:
        return node.accepted and self._counts(cast("T", node.value))

    @property
    def nodes(self) -> set[int]:
        """The nodes that have replied, whatever they sent."""
        return set(self._nodes)

    @property
    def came(self) -> dict[int, float]:
        """When the first reply of each of these nodes came, by `time.monotonic`."""
        return {node_id: node.came for node_id, node in self._nodes.items()}

    def close(self) -> tuple[list[T], list[Rejection]]:
        """Return the values by ascending node id, and the rejections in an order that does not depend on that of arrival."""
        values: list[T] = []
        rejected = list(self._lost)
        for node_id, node in sorted(self._nodes.items()):
            if node.accepted:
                values.append(cast("T", node.value))
            else:
                rejected += node.rejections(node_id)
        return values, sorted(rejected, key=lambda one: (one.node_id, one.reason, one.detail, one.code or 0))

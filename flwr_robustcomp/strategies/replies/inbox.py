"""The replies of a round, each read as soon as it is there; what comes of them does not depend on their order."""

from __future__ import annotations

import math
import mmap
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise
from typing import Any, Generic, TypeVar, cast

import torch
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp.compressors import Payload
from flwr_robustcomp.flower import LOG, Metadata
from flwr_robustcomp.strategies.replies.common import Rejected, Update, rejections, sender
from flwr_robustcomp.strategies.report import STRANGERS, Reason, Rejection
from flwr_robustcomp.strategies.streaming.stream import Stream

__all__ = ["Inbox", "Overflow", "mapped"]


def mapped(parts: Sequence[bytes | memoryview]) -> Tensor:
    """Write bytes into a temporary file; return them as a view of that file, shape (n,), uint8.

    The system reads what a sum or an inner product needs, and lets it go again. The file has no name, and goes with the view.
    """
    with tempfile.NamedTemporaryFile(prefix="robustcomp-", buffering=0) as file:
        # Written first, and mapped then: on a full disk a write fails, and a write to mapped memory ends the process.
        for part in parts:
            rest = memoryview(part)
            while rest:  # a system writes two gigabytes at a time
                rest = rest[file.write(rest) :]
        if sys.platform == "win32":  # cannot open a temporary file a second time; it is deleted with its last mapping
            return torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)
        # Torch closes its file once it is mapped. Python's mmap keeps it open, and a process may open about a thousand.
        return torch.from_file(file.name, shared=False, size=file.tell(), dtype=torch.uint8)


class Overflow:
    """Keeps ``limit`` packed bytes of a round's updates in memory, and further updates in `mapped` files.

    If a file cannot be written, because the disk is full for example, updates stay in memory and the log says so.
    """

    def __init__(self, limit: float) -> None:
        self._left = limit

    def put(self, update: Update) -> Update:
        """Return an update from where it is to stay. In a file it keeps only those notes that are payloads."""
        bodies = [stored.body for payload in update.payloads for stored in (payload, *_derived(payload).values())]
        if (size := sum(map(len, bodies))) <= self._left:
            self._left -= size
            return update
        try:
            # A memoryview answers as bytes do, but for their methods, which no compressor calls.
            file = cast("bytes", memoryview(cast("Any", mapped(bodies).numpy())).toreadonly())
        except (OSError, RuntimeError) as error:  # the latter is torch's, if it cannot map the file
            LOG.warning("packed replies stay in memory, whatever arrivals.memory_limit says: %s", error)
            self._left = math.inf
            return update
        views = (file[start:stop] for start, stop in pairwise(accumulate(map(len, bodies), initial=0)))
        payloads = []
        for payload in update.payloads:  # compressors find out the other notes again
            payloads.append(moved := replace(payload, body=next(views)))
            moved.notes.update({name: replace(note, body=next(views)) for name, note in _derived(payload).items()})
        return replace(update, payloads=tuple(payloads))


def _derived(payload: Payload) -> dict[str, Payload]:
    """Return the payloads among a payload's notes: what it expands to can be far larger than what was sent."""
    return {name: note for name, note in payload.notes.items() if isinstance(note, Payload)}


T = TypeVar("T")


@dataclass(slots=True)
class _Node(Generic[T]):
    """What a node has sent in a round: one value at most is kept, however much it sends."""

    contents: int = 0
    value: T | None = None
    fault: list[Rejection] = field(default_factory=list)
    errors: list[Rejection] = field(default_factory=list)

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
    """Reads the replies to ``requests``, and keeps what ``read`` makes of them, not the messages.

    What ``read`` raises costs that reply. ``counts`` says whether a value is among those that a round waits for.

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
        self._nodes: defaultdict[int, _Node[T]] = defaultdict(_Node)
        self._lost: list[Rejection] = []
        self._good = 0
        self.came: dict[int, float] = {}  # when each node first replied, whatever it sent, by `time.monotonic`

    def take_all(self, replies: Iterable[Message], enough: int | None = None) -> None:
        """Read replies as they come. A `Stream` is stopped after ``enough`` good ones; what has come by then is read."""
        try:
            for message in replies:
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
        self.came.setdefault(node_id, time.monotonic())
        node = self._nodes[node_id]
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

    def close(self) -> tuple[list[T], list[Rejection]]:
        """Return the values by ascending node id, and the rejections in an order that does not depend on that of arrival."""
        values: list[T] = []
        rejected = list(self._lost)
        for node_id, node in sorted(self._nodes.items()):
            if node.accepted:
                values.append(cast("T", node.value))
            else:
                rejected += node.rejections(node_id)
        return values, sorted(
            rejected, key=lambda rejection: (rejection.node_id, rejection.reason, rejection.detail, rejection.code or 0)
        )

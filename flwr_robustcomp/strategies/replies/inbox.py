"""The replies of a round, each read as soon as it is there; what comes of them does not depend on their order."""

from __future__ import annotations

import dataclasses
import functools
import math
import mmap
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import IO, Generic, TypeVar, cast

from flwr.app import Message

from flwr_robustcomp.compressors import Payload
from flwr_robustcomp.flower import LOG, Metadata
from flwr_robustcomp.strategies.replies.common import Rejected, Update, rejections, sender
from flwr_robustcomp.strategies.report import STRANGERS, Reason, Rejection
from flwr_robustcomp.strategies.streaming.stream import Stream, bursts_of

__all__ = ["Inbox", "Overflow"]


class Overflow:
    """Keeps the packed bytes of a round's updates: so many in memory, the others in one file without a name.

    Parameters
    ----------
    limit : float
        How many bytes stay in memory.

    Notes
    -----
    The file is mapped into memory once all replies are there. The system then reads what a sum or an inner product needs, and
    lets it go again. The file goes with the last payload that lies in it. If it cannot be written, because the disk is full for
    example, updates stay in memory and the log says so.
    """

    def __init__(self, limit: float) -> None:
        self._left = limit
        self._file: IO[bytes] | None = None
        self._ends: dict[int, list[int]] = {}

    def put(self, update: Update) -> Update:
        """Take an update; return what stays of it in memory until `get`."""
        payloads = [stored for payload in update.payloads for stored in (payload, *_derived(payload).values())]
        size = sum(len(payload.body) for payload in payloads)
        if size <= self._left or update.node_id in self._ends:  # a node that replies twice loses both replies
            self._left -= size
            return update
        try:
            self._ends[update.node_id] = self._write(payloads)
        except OSError as error:
            LOG.warning("packed replies stay in memory, whatever arrivals.memory_limit says: %s", error)
            self._left = math.inf
            return update
        return _with_bodies(update, [b""] * len(payloads))

    def get(self, update: Update) -> Update:
        """Return a whole update, given what `put` returned."""
        ends = self._ends.get(update.node_id)
        return update if ends is None else _with_bodies(update, [self._mapped[start:stop] for start, stop in pairwise(ends)])

    def close(self) -> None:
        """Let go of the file; updates that `get` returned keep it."""
        if self._file is not None:
            self._file.close()

    def _write(self, payloads: list[Payload]) -> list[int]:
        """Append the bytes to the file; return where the first payload begins and where each ends."""
        if self._file is None:
            self._file = tempfile.TemporaryFile(prefix="robustcomp-", buffering=0)
        ends = [self._file.seek(0, os.SEEK_END)]
        for payload in payloads:
            rest = memoryview(payload.body)
            while rest:  # a system writes two gigabytes at a time
                rest = rest[self._file.write(rest) :]
            ends.append(ends[-1] + len(payload.body))
        return ends

    @functools.cached_property
    def _mapped(self) -> bytes:
        """The file. A memoryview answers as bytes do, but for their methods, which no compressor calls."""
        file = cast("IO[bytes]", self._file)
        return cast("bytes", memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)))


def _derived(payload: Payload) -> dict[str, Payload]:
    """Return the payloads among a payload's notes: what it expands to can be far larger than what was sent."""
    return {name: note for name, note in payload.notes.items() if isinstance(note, Payload)}


def _with_bodies(update: Update, bodies: list[bytes]) -> Update:
    """Return an update with other bytes, in the order of `put`; all other notes go, and compressors find them out again."""
    rest, payloads = iter(bodies), []
    for payload in update.payloads:
        payloads.append(moved := dataclasses.replace(payload, body=next(rest)))
        moved.notes.update({name: dataclasses.replace(note, body=next(rest)) for name, note in _derived(payload).items()})
    return dataclasses.replace(update, payloads=tuple(payloads))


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
        return values, sorted(
            rejected, key=lambda rejection: (rejection.node_id, rejection.reason, rejection.detail, rejection.code or 0)
        )

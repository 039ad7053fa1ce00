"""Collection of a round's replies as they arrive, with results that are independent of their order."""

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
from flwr_robustcomp.errors import NodeError, WorkerError
from flwr_robustcomp.strategies.replies.common import Rejected, Update, rejections, sender
from flwr_robustcomp.strategies.report import STRANGERS, Reason, Rejection
from flwr_robustcomp.strategies.streaming.stream import Stream
from flwr_robustcomp.wire.flower import LOG, Metadata

__all__ = ["Inbox", "Overflow", "mapped"]


def mapped(parts: Sequence[bytes | memoryview]) -> Tensor:
    """Write ``parts`` to a temporary file and return it memory-mapped, shape (n,), uint8. The file is freed with the tensor."""
    with tempfile.NamedTemporaryFile(prefix="robustcomp-", buffering=0) as file:
        # Write before mapping: on a full disk a write raises, whereas a write to mapped memory kills the process.
        for part in parts:
            rest = memoryview(part)
            while rest:  # a system writes two gigabytes at a time
                rest = rest[file.write(rest) :]
        if sys.platform == "win32":  # cannot open a temporary file a second time; it is deleted with its last mapping
            return torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)
        # Torch closes its file once it is mapped. Python's mmap keeps it open, and a process may open about a thousand.
        return torch.from_file(file.name, shared=False, size=file.tell(), dtype=torch.uint8)


class Overflow:
    """Keeps up to ``limit`` bytes of a round's compressed updates in memory, and spills the rest to memory-mapped files.

    If a file cannot be written, updates stay in memory and a warning is logged.
    """

    def __init__(self, limit: float) -> None:
        self._left = limit

    def put(self, update: Update) -> Update:
        """Return the update, with its payloads moved to a memory-mapped file if the memory limit is reached.

        Alternative encodings cached on a payload move with it. Its other cached values are dropped.
        """
        bodies = [stored.body for payload in update.payloads for stored in (payload, *_derived(payload).values())]
        if (size := sum(map(len, bodies))) <= self._left:
            self._left -= size
            return update
        try:
            # A memoryview lacks only the methods of bytes, which no compressor calls.
            file = cast("bytes", memoryview(cast("Any", mapped(bodies).numpy())).toreadonly())
        except (OSError, RuntimeError) as error:  # the latter is torch's, if it cannot map the file
            LOG.warning("packed replies stay in memory, whatever arrivals.memory_limit says: %s", error)
            self._left = math.inf
            return update
        views = (file[start:stop] for start, stop in pairwise(accumulate(map(len, bodies), initial=0)))
        payloads = []
        for payload in update.payloads:  # compressors recompute the other notes
            payloads.append(moved := replace(payload, body=next(views)))
            moved.notes.update({name: replace(note, body=next(views)) for name, note in _derived(payload).items()})
        return replace(update, payloads=tuple(payloads))


def _derived(payload: Payload) -> dict[str, Payload]:
    """Return the other encodings that are cached on a payload, by name. They can be far larger than the payload itself."""
    return {name: note for name, note in payload.notes.items() if isinstance(note, Payload)}


T = TypeVar("T")


@dataclass(slots=True)
class _Node(Generic[T]):
    """One node's replies in a round. At most one parsed value is kept, however many it sends."""

    contents: int = 0
    value: T | None = None
    fault: list[Rejection] = field(default_factory=list)
    errors: list[Rejection] = field(default_factory=list)

    @property
    def accepted(self) -> bool:
        """Whether the node sent exactly one reply, and that is valid."""
        return self.contents == 1 and not self.errors and not self.fault

    def rejections(self, node_id: int) -> list[Rejection]:
        """Return the node's rejections: its errors, a duplicate reply, or the fault of its only reply."""
        if not self.contents:
            return self.errors
        if (count := self.contents + len(self.errors)) > 1:
            return [Rejection(node_id, Reason.DUPLICATE, f"{count} replies in one round")]
        return self.fault


class Inbox(Generic[T]):
    """Parses the replies to ``requests`` with ``read`` as they arrive, and keeps the results instead of the messages.

    An exception in ``read`` rejects that reply. ``counts`` decides whether a result counts towards the replies that a round
    awaits.

    Duplicate replies from a node are all rejected. A node that sends only errors gets one rejection for each. Replies without a
    readable sender, and a failure of the stream itself, go under a placeholder node id; earlier replies are kept.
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
        """Parse replies as they arrive. If ``replies`` is a `Stream`, stop waiting for more after ``enough`` valid ones."""
        try:
            for message in replies:
                self.take(message)
                if enough is not None and self._good >= enough and isinstance(replies, Stream):
                    replies.stop()
        except (NodeError, WorkerError):  # a fault of a simulation's engine, which must not pass for one of its nodes
            raise
        except Exception as error:  # noqa: BLE001 - the Grid failed in the middle of the stream
            self._lost += rejections(STRANGERS, [], error)

    def take(self, message: Message) -> None:
        """Parse one reply, and record its value or its rejection."""
        try:
            node_id = sender(message, self._asked)
        except Exception as error:  # noqa: BLE001 - a bad reply must affect only itself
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
        """Return the accepted values and the rejections, both sorted by node id."""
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

"""`RunGrid`, which applies deadlines and download limits however a run's loop sends its messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

from flwr.app import Error, Message

from flwr_robustcomp.strategies.streaming.grid import TICKET, GridStream, Link, ensure_id
from flwr_robustcomp.wire.flower import REPLY_UNAVAILABLE, answering, envelope, error_reply, sent_again, wanted_ids
from flwr_robustcomp.wire.flower.callers import loops_timeout
from flwr_robustcomp.wire.flower.grids import PassingGrid, is_simulated

_LATE = REPLY_UNAVAILABLE, "the round went on without this reply (robustcomp.arrivals)"
"""Flower's error code for an unavailable reply, and the reason that goes with it."""


class Rounds(Protocol):
    """The strategy's side of a `RunGrid`."""

    def owns(self, message: Message) -> bool:
        """Whether a message is one of the current round's, and has not been sent."""

    def send(self, stream: GridStream, messages: Sequence[Message]) -> None:
        """Send messages of the round on a stream."""

    def deliver(self, stream: GridStream, *, to_loop: bool) -> Iterable[Message]:
        """Return the stream's replies for `send_and_receive`. Flower's loop (``to_loop``) makes a list of them."""

    def read(self, stream: GridStream) -> Iterator[list[Message]]:
        """Yield the stream's replies in batches, ready for the app's code."""


class _Batch:
    """The messages that a loop pushed between two pulls, and their stream."""

    def __init__(self, stream: GridStream, replies: Iterator[list[Message]]) -> None:
        self.stream, self._replies = stream, replies
        self.pending: dict[str, Message] = {}  # by the id that the loop knows

    def poll(self) -> Iterator[Message]:
        """Poll once, and yield the new replies under the ids that the loop knows."""
        polls, known_as = self.stream.polls, {message.metadata.message_id: key for key, message in self.pending.items()}
        for replies in self._replies:
            for reply in replies:
                if (sent_as := reply.metadata.reply_to_message_id) not in known_as:  # its request was held until now
                    known_as |= {message.metadata.message_id: key for key, message in self.pending.items()}
                if (key := known_as.get(sent_as)) in self.pending:
                    yield answering(reply, {sent_as: envelope(self.pending.pop(key), key)})
            if self.stream.polls > polls:
                return


class RunGrid(PassingGrid):
    """The Grid of a run. A round waits by the same rules whether its loop calls `send_and_receive`, or pushes and pulls.

    Flower's own loop pushes and pulls from 1.43 on. Its push does all that `send_and_receive` does, and returns only the ids
    of the messages that were answered. So that loop never pauses, and waits for no late node.

    An app's loop that pulls stops once every message has a reply. So when the round goes on, each late node's message gets an
    error reply, which the strategy ignores (`is_placeholder`). The app's own messages are pushed and pulled as they are.
    """

    def __init__(self, link: Link, rounds: Rounds, timeout: float | None) -> None:
        super().__init__(link.grid)
        self._link, self._rounds = link, rounds
        self._timeout = timeout if is_simulated(link.grid) else None  # on a real clock, the loop applies its own
        self._batches: list[_Batch] = []
        self._ready: dict[str, Message] = {}  # replies that the loop has not pulled, by their request's id
        self._round_ids: set[str] = set()
        self._late_ids: set[str] = set()
        self._app_ids: set[str] = set()
        self._for_loop: list[Message] = []  # replies that Flower's loop is about to pull

    def __getattr__(self, name: str) -> Any:
        """Forward an attribute. A simulation's ``wait_for_any`` knows no deadline, so in a round `pull_messages` waits."""
        value = super().__getattr__(name)
        return (lambda *_, **__: True) if name == "wait_for_any" and value and (self._batches or self._ready) else value

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages; return their replies."""
        return self._exchange(messages, timeout, to_loop=False)

    def _exchange(self, messages: Iterable[Message], timeout: float | None, *, to_loop: bool) -> Iterable[Message]:
        if not self._link.streams:
            return self._grid.send_and_receive(messages, timeout=self._link.arrivals.limit(timeout))
        messages = list(messages)
        stream = GridStream(self._link, timeout)
        if any(map(self._rounds.owns, messages)):
            self._rounds.send(stream, messages)
            return self._rounds.deliver(stream, to_loop=to_loop)
        stream.push(messages)
        return list(stream)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, or hold those of the round while their nodes are busy; return an id for each."""
        messages = list(messages)
        if (timeout := loops_timeout()) is not None:
            self._for_loop = list(self._exchange(messages, timeout, to_loop=True))
            return [reply.metadata.reply_to_message_id for reply in self._for_loop]
        if not any(map(self._rounds.owns, messages)):
            self._app_ids.update(ids := list(self._grid.push_messages(messages)))
            return ids
        if not self._batches or self._batches[-1].stream.polls:
            stream = GridStream(self._link, self._timeout, polled=True)
            self._batches.append(_Batch(stream, self._rounds.read(stream)))
        self._rounds.send(self._batches[-1].stream, messages)
        ids = [ensure_id(message) for message in messages]
        self._batches[-1].pending.update(zip(ids, messages, strict=True))
        self._round_ids.update(ids)
        return ids

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> Iterable[Message]:
        """Return the replies that have come to these messages, each once; without ids, to all messages."""
        if loops_timeout() is not None:
            replies, self._for_loop = self._for_loop, []
            return replies
        wanted = wanted_ids(reply_to_message_ids, message_ids)
        for batch in [batch for batch in self._batches if wanted is None or not batch.pending.keys().isdisjoint(wanted)]:
            self._poll(batch)
        wanted = [*self._ready, *self._app_ids] if wanted is None else wanted
        ours = self._round_ids.union(self._link.overdue.requests())
        others = [key for key in wanted if key and key not in ours and not key.startswith(TICKET)]
        replies = list(self._grid.pull_messages(others)) if others else []
        self._app_ids.difference_update(reply.metadata.reply_to_message_id for reply in replies)
        return [*(self._ready.pop(key) for key in wanted if key in self._ready), *replies]

    def _poll(self, batch: _Batch) -> None:
        self._ready |= {reply.metadata.reply_to_message_id: reply for reply in batch.poll()}
        if batch.stream.closed:
            self._batches.remove(batch)
            self._late_ids.update(batch.pending)
            self._ready |= {key: _placeholder(message, key) for key, message in batch.pending.items()}

    def is_placeholder(self, reply: Message) -> bool:
        """Whether this Grid made a reply, in place of a late one."""
        return bool(self._late_ids) and reply.metadata.reply_to_message_id in self._late_ids

    def end_round(self) -> None:
        """Forget the round's messages."""
        self._batches, self._ready, self._round_ids, self._late_ids = [], {}, set(), set()


def _placeholder(request: Message, key: str) -> Message:
    return error_reply(envelope(sent_again(request, request.content), key), Error(*_LATE))

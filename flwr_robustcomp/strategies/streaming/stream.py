"""Streams of a round's replies, whose reader can send more messages or stop early."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence

from flwr.app import Message


class Stream(ABC, Iterable[Message]):
    """A single-use iterable of replies, which arrive in batches (`bursts`)."""

    relay: Callable[[Stream], Iterator[list[Message]]] | None = None
    """Optional hook that consumes the stream's batches during iteration, and yields the replies to pass on."""

    @abstractmethod
    def bursts(self) -> Iterator[list[Message]]:
        """Yield batches of replies that arrived together. Between batches the reader may call `push` and `stop`."""

    @abstractmethod
    def push(self, messages: Sequence[Message]) -> None:
        """Send further messages, and yield their replies too."""

    def stop(self) -> None:
        """Stop waiting for replies. Those that have already arrived are still yielded."""

    def __iter__(self) -> Iterator[Message]:
        """Yield one reply after the other."""
        for burst in self.bursts() if self.relay is None else self.relay(self):
            yield from burst


class IterableStream(Stream):
    """A `Stream` over an ordinary iterable of replies. ``send`` sends further messages and returns their replies.

    If ``replies`` raises, the exception is deferred until the received replies have been yielded.
    """

    def __init__(self, replies: Iterable[Message], send: Callable[[Sequence[Message]], Iterable[Message]]) -> None:
        self._replies = replies
        self._send = send
        self._came: list[Message] = []

    def bursts(self) -> Iterator[list[Message]]:
        """Yield all given replies as one batch, then the replies to pushed messages."""
        broken = None
        try:
            self._came.extend(self._replies)
        except Exception as error:  # noqa: BLE001 (the Grid failed: screening records that after the received replies)
            broken = error
        while self._came:
            burst, self._came = self._came, []
            yield burst
        if broken is not None:
            raise broken

    def push(self, messages: Sequence[Message]) -> None:
        """Send messages and wait for their replies, which are yielded as the next batch."""
        self._came.extend(self._send(messages))

"""The replies of a round in the order in which they come, for whoever reads them to send more, or to have had enough."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence

from flwr.app import Message

__all__ = ["Given", "Stream", "Through", "bursts_of"]


class Stream(ABC, Iterable[Message]):
    """Replies that come in bursts; an iterable of Message for all who need no more. It can be read once."""

    @abstractmethod
    def bursts(self) -> Iterator[list[Message]]:
        """Yield the replies that have come together. Between two bursts the reader may `push` and `stop`."""

    @abstractmethod
    def push(self, messages: Sequence[Message]) -> None:
        """Send further messages, and yield their replies too."""

    def stop(self) -> None:
        """Wait no longer, if anybody waits: what has come already is still yielded."""

    def __iter__(self) -> Iterator[Message]:
        """Yield one reply after the other."""
        for burst in self.bursts():
            yield from burst


class Given(Stream):
    """Replies that somebody else has waited for; ``send`` sends further messages and returns their replies.

    Where ``replies`` raises, the replies that came are yielded, and the exception comes last.
    """

    def __init__(self, replies: Iterable[Message], send: Callable[[Sequence[Message]], Iterable[Message]]) -> None:
        self._replies = replies
        self._send = send
        self._came: list[Message] = []

    def bursts(self) -> Iterator[list[Message]]:
        """Yield all replies, then those to what was pushed."""
        broken = None
        try:
            self._came.extend(self._replies)
        except Exception as error:  # noqa: BLE001 (a Grid's own: screening counts it, after the replies that came)
            broken = error
        while self._came:
            burst, self._came = self._came, []
            yield burst
        if broken is not None:
            raise broken

    def push(self, messages: Sequence[Message]) -> None:
        """Send messages and wait for their replies, which are the next burst."""
        self._came.extend(self._send(messages))


class Through(Stream):
    """A stream whose bursts somebody changes on their way."""

    def __init__(self, stream: Stream, bursts: Iterator[list[Message]]) -> None:
        self._stream = stream
        self._bursts = bursts

    def bursts(self) -> Iterator[list[Message]]:
        """Return the changed bursts."""
        return self._bursts

    def push(self, messages: Sequence[Message]) -> None:
        """Send messages by the stream."""
        self._stream.push(messages)

    def stop(self) -> None:
        """Stop the stream."""
        self._stream.stop()


def bursts_of(replies: Iterable[Message]) -> Iterator[list[Message]]:
    """Return the bursts of a stream; of any other iterable, each reply is one."""
    return replies.bursts() if isinstance(replies, Stream) else ([reply] for reply in replies)

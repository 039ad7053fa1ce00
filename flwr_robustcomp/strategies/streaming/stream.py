"""The replies of a round in the order in which they come, for whoever reads them to send more, or to have had enough."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence

from flwr.app import Message

__all__ = ["Given", "Stream"]


class Stream(ABC, Iterable[Message]):
    """Replies that come in bursts; an iterable of Message for all who need no more. It can be read once."""

    relay: Callable[[Stream], Iterator[list[Message]]] | None = None
    """Reads the bursts before whoever iterates over the stream does, and yields what is to be passed on of each."""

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
        for burst in self.bursts() if self.relay is None else self.relay(self):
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

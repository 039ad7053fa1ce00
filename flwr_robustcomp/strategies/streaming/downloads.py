"""Replies from any Grid, in such a way that a node which uploads slowly, or never, holds up nobody else."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.flower import Metadata
from flwr_robustcomp.flower.announced import Announced, Most, announced

__all__ = ["Downloads"]

_AT_ONCE = 512
"""Replies that a Grid without a SuperLink is asked for at once: more than that are never held as messages."""

_LONG = 10.0
"""Seconds after which a download goes on beside others: a reply may be in a million pieces."""


class Downloads:
    """Brings replies one after the other, and goes on with the next where an upload is not complete.

    Parameters
    ----------
    grid : Grid
        Where replies come from.
    largest : callable
        Returns how many bytes a reply may have now.

    Attributes
    ----------
    requests : int
        How many the last `pull` took: a SuperLink is asked about each node by itself, any other Grid about hundreds at once.
    """

    def __init__(self, grid: Grid, largest: Callable[[], Most] = Most) -> None:
        self._grid = grid
        self._largest = largest
        self.requests = 0
        self._guarded = True
        self._slow: dict[int, Announced] = {}
        self._long: set[int] = set()  # nodes whose download took long once: no later one is waited for
        weakref.finalize(self, _drop, self._slow)  # a run is over where nobody holds its Grid

    def pull(self, requests: Mapping[str, Metadata]) -> Iterator[list[Message]]:
        """Yield the replies that are there to these requests, by message id.

        A slow reply is yielded by a later call. A node has one at most: its next one takes the place of one that is not there.
        """
        under_way = {one.request.message_id for one in self._slow.values()}
        left = {key: request for key, request in requests.items() if key not in under_way}
        replies = announced(self._grid, left, self._largest()) if self._guarded else None
        if replies is None:
            self._guarded = False  # so that its warning appears once
            ids = list(left)
            self.requests = -(-len(ids) // _AT_ONCE)
            for start in range(0, len(ids), _AT_ONCE):
                yield list(self._grid.pull_messages(ids[start : start + _AT_ONCE]))
            return
        self.requests = len({request.dst_node_id for request in left.values()})
        for reply in replies:
            if (came := reply if isinstance(reply, Message) else self._wait(reply)) is not None:
                yield [came]
        for node, slow in list(self._slow.items()):
            if (came := slow.message()) is not None:
                del self._slow[node]
                yield [came]

    def _wait(self, reply: Announced) -> Message | None:
        """Return a reply, or leave it in the place of the node's last one that was not there."""
        node = reply.request.dst_node_id
        if not reply.wait(0.0 if node in self._long else _LONG):
            self._long.add(node)
        if (came := reply.message()) is None:
            if node in self._slow:
                self._slow[node].drop()
            self._slow[node] = reply
        return came


def _drop(replies: dict[int, Announced]) -> None:
    for reply in replies.values():
        reply.drop()

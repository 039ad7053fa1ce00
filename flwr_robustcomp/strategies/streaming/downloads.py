"""Size-limited download of replies, through the run's Grid or past it."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower import Metadata, flower_version, wanted_ids
from flwr_robustcomp.wire.flower.announced import (
    Announced,
    DownloadLimit,
    announced,
    attributed,
    obstacle_to_limits,
    offline_reply,
    withdraw,
)
from flwr_robustcomp.wire.flower.callers import flowers_loop
from flwr_robustcomp.wire.flower.grids import grids_in, has_superlink, is_local, is_simulated

_LIMITED = "_robustcomp_limited"
"""The attribute of a deployment's Grid that holds its `LimitedPulls`."""

_AT_ONCE = 512
"""Batch size for pulling replies from a Grid without a SuperLink; it bounds the number of messages in memory."""

_LONG = 10.0
"""Seconds to wait for one reply's download before it continues in the background."""


class Downloads:
    """Downloads a Grid's replies one at a time, without blocking on incomplete uploads.

    ``largest`` returns the current size limit of a reply. ``requests`` counts the network requests of the last `pull`: one per
    node for a SuperLink, and one per batch for other Grids.
    """

    def __init__(self, grid: Grid, largest: Callable[[], DownloadLimit] = DownloadLimit) -> None:
        self._grid = grid
        self.largest = largest
        self.requests = 0
        self._guarded = True
        self._slow: dict[int, Announced] = {}
        self._long: set[int] = set()  # nodes with a slow download; their later downloads never block
        weakref.finalize(self, _drop, self._slow)  # cancel pending downloads once the run's Grid is freed

    def pull(self, requests: Mapping[str, Metadata]) -> Iterator[list[Message]]:
        """Yield the available replies to ``requests``, which are keyed by message id.

        A slow download goes on in the background, and a later call yields it. A node's newer reply cancels its pending one.
        """
        under_way = {download.request.message_id for download in self._slow.values()}
        left = {key: request for key, request in requests.items() if key not in under_way}
        replies = announced(self._grid, left, self.largest()) if self._guarded else None
        if replies is None:
            self._guarded = False  # so that its warning appears once
            yield from self._pull_unguarded(left)
            return
        self.requests = len({request.dst_node_id for request in left.values()})
        for reply in replies:
            if (came := reply if isinstance(reply, Message) else self._wait(reply)) is not None:
                yield [came]
        for node, slow in list(self._slow.items()):
            if slow.request.message_id in requests and (came := slow.message()) is not None:
                del self._slow[node]
                yield [came]

    def take_over(self, ids: Iterable[str]) -> None:
        """Note that only this object pulls the replies to some messages, which have just been pushed."""
        if (limited := getattr(self._grid, "__dict__", {}).get(_LIMITED)) is not None:
            limited.forget(ids)

    def give_up(self, request: Metadata) -> bool:
        """Withdraw a request, and stop waiting for its reply's upload; return False if that is complete."""
        slow = self._slow.get(request.dst_node_id)
        if slow is not None and slow.request is request:
            if not slow.wait(0.0):
                return False
            self._slow.pop(request.dst_node_id).drop()
        withdraw(self._grid, request)
        return True

    def _pull_unguarded(self, requests: Mapping[str, Metadata]) -> Iterator[list[Message]]:
        """Yield what the public Grid has. From Flower 1.43 on, also answer for offline nodes, as Flower's loop would."""
        offline = {}
        if requests and flowers_loop() is not None and not is_simulated(self._grid):
            online = set(self._grid.get_node_ids())  # asked first, so that a node's last reply is found
            offline = {key: request for key, request in requests.items() if request.dst_node_id not in online}
        ids = list(requests)
        self.requests = -(-len(ids) // _AT_ONCE)
        for start in range(0, len(ids), _AT_ONCE):
            replies = list(self._grid.pull_messages(ids[start : start + _AT_ONCE]))
            if not is_local(self._grid):
                replies = _first_replies(replies, requests)
            for reply in replies:
                offline.pop(reply.metadata.reply_to_message_id, None)
            yield replies
        if offline:
            yield list(map(offline_reply, filter(self.give_up, offline.values())))

    def _wait(self, reply: Announced) -> Message | None:
        """Wait briefly for a reply to download, and return it. If it is unfinished, return None and let it continue."""
        node = reply.request.dst_node_id
        if not reply.wait(0.0 if node in self._long else _LONG):
            self._long.add(node)
        if (came := reply.message()) is None:
            if node in self._slow:
                self._slow[node].drop()
            self._slow[node] = reply
        return came


def _first_replies(replies: Iterable[Message], requests: Mapping[str, Metadata]) -> list[Message]:
    """Return the first reply to each of these requests, as that of the node that was asked. No other node knows its id."""
    first: dict[str, Message] = {}
    for reply in replies:
        first.setdefault(reply.metadata.reply_to_message_id, reply)
    return [attributed(reply, requests[key]) for key, reply in first.items() if key in requests]


def _drop(replies: dict[int, Announced]) -> None:
    for reply in replies.values():
        reply.drop()


def kind_of(request: Metadata) -> str:
    """Return a message's type without its action, such as ``"train"``."""
    return request.message_type.partition(".")[0]


class LimitedPulls:
    """Replaces the push and pull of a deployment's ``grid``, so that limits hold for a wrapper or a loop that calls them.

    Attributes
    ----------
    kind : str
        The type of the current round's messages; empty between rounds. Replies to other messages are pulled by Flower.
    limit : DownloadLimit
        The size limit of a reply.
    """

    def __init__(self, grid: Grid) -> None:
        self.kind = ""
        self.limit = DownloadLimit()
        self._push = grid.push_messages
        self._pull = grid.pull_messages
        self._downloads = Downloads(grid, lambda: self.limit)
        self._pulling = threading.Lock()
        self._open: dict[str, Metadata] = {}
        self._answered: set[str] = set()  # a node may send further replies, of any size
        self._app_ids: set[str] = set()
        vars(grid).update({_LIMITED: self}, push_messages=self.push_messages, pull_messages=self.pull_messages)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, and note which of them are the round's."""
        messages = list(messages)
        ids = list(self._push(messages))
        requests = {message.metadata.message_id: message.metadata for message in messages}
        for key in requests.keys() & set(ids):
            if kind_of(requests[key]) == self.kind:
                self._open[key] = requests[key]
            else:
                self._app_ids.add(key)
        return ids

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> Iterable[Message]:
        """Return the replies that have come to these messages; without ids, to all messages."""
        wanted = wanted_ids(reply_to_message_ids, message_ids)
        if wanted is None and not self.kind:
            return self._pull()
        with self._pulling:
            if wanted is None:
                wanted = [*self._open, *self._app_ids]
            requests = {key: self._open[key] for key in wanted if key in self._open}
            others = [key for key in wanted if key not in requests and key not in self._answered]
            replies = [reply for batch in self._downloads.pull(requests) for reply in batch]
            for reply in replies:
                self._answered.add(reply.metadata.reply_to_message_id)
                del self._open[reply.metadata.reply_to_message_id]
        if others:
            replies += self._pull(others)
            self._app_ids.difference_update(reply.metadata.reply_to_message_id for reply in replies)
        return replies

    def forget(self, ids: Iterable[str]) -> None:
        """Leave the replies to some messages to other `Downloads`."""
        for key in ids:
            self._open.pop(key, None)
            self._app_ids.discard(key)


def limited_pulls(grid: Grid, *, is_waived: bool) -> LimitedPulls | None:
    """Return the `LimitedPulls` of the deployment's Grid that ``grid`` is or wraps; None without one.

    Raises
    ------
    ConfigurationError
        If this Flower's downloads cannot be limited, and the limits are not waived.
    """
    if not has_superlink(grid):
        return None
    inner = grids_in(grid)[-1]
    obstacle = obstacle_to_limits(inner)
    if obstacle is None:
        return vars(inner).get(_LIMITED) or LimitedPulls(inner)
    if is_waived:
        return None
    raise ConfigurationError(
        f"Flower {flower_version()} has changed {obstacle}, so one node could fill the server's memory. Upgrade "
        "flwr_robustcomp, use an older Flower, or set robustcomp.arrivals.require_download_limits = false"
    )

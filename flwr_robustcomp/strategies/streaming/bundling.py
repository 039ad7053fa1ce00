"""The server's side of `bundles`: which messages it bundles, and the replies as they were before bundling."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Literal

from flwr.app import Message, RecordDict

from flwr_robustcomp import bundles
from flwr_robustcomp.flower import LOG, Metadata, addressed
from flwr_robustcomp.flower.announced import Most
from flwr_robustcomp.strategies.report import UNAVAILABLE
from flwr_robustcomp.wire import offer

__all__ = ["Bundling"]

_Route = tuple[int, str]
"""A node and a message type. An app may list its mods for some types only."""

_FAILS = (
    "\t> node %d fails on its first bundle (%s), so it gets its arrays one by one, which is slower. "
    "List the plugin's mod before any mod that reads them"
)


class Bundling:
    """Knows which nodes read bundles; ``largest`` returns how many bytes a reply may have now."""

    def __init__(self, largest: Callable[[], Most]) -> None:
        self._largest = largest
        self._readers: set[_Route] = set()
        self._offered: set[_Route] = set()
        self._first: dict[_Route, Literal["sent", "read", "failed"]] = {}  # what became of the first bundle

    def outgoing(self, messages: Sequence[Message]) -> list[Message]:
        """Return messages with the offer, and bundled where the node reads that. They share their metadata with the given."""
        made: dict[int, bundles.Bundled] = {}
        contents: dict[tuple[int, bool], RecordDict] = {}  # those that were shared stay so
        sent = []
        for message in messages:
            route, content = _route(message.metadata), message.content
            if not self._offers(route, content):
                sent.append(message)
                continue
            self._offered.add(route)
            reads = route in self._readers and self._first.get(route) != "failed" and _has_many_arrays(content)
            if reads:
                self._first.setdefault(route, "sent")
            if (which := (id(content), reads)) not in contents:
                contents[which] = offer.with_offer(bundles.bundled(content, made) if reads else content, {offer.BUNDLES: 1})
            sent.append(addressed(contents[which], message.metadata))
        return sent

    def _offers(self, route: _Route, content: RecordDict) -> bool:
        """Whether to make the offer. An app that does not know it would see the record, so it joins one that is there."""
        if route in self._readers or self._first.get(route) == "read":
            return True
        if not _has_many_arrays(content):
            return False
        first_evaluation = route[1] == "evaluate" and route not in self._offered and (route[0], "train") in self._readers
        return first_evaluation or offer.ROUND_RECORD in content

    def incoming(self, request: Metadata, reply: Message) -> None:
        """Unbundle a reply in place. What cannot be read stays as it is, for screening to reject."""
        if (route := _route(request)) not in self._offered:
            return
        with contextlib.suppress(Exception):  # foreign
            if reply.has_error():
                self._erred(route, reply.error.code)
                return
            if reply.content.pop(bundles.READS, None) is None:
                self._readers.discard(route)
            else:
                self._readers.add(route)
            if self._first.get(route) == "sent":
                self._first[route] = "read"
            reply.content = bundles.unbundled(reply.content, self._largest().besides)

    def _erred(self, route: _Route, code: int) -> None:
        """Send the next message unbundled, since the node may have been downgraded; all of them, if it never read a bundle."""
        self._readers.discard(route)
        if self._first.get(route) == "sent":
            del self._first[route]
            if code not in UNAVAILABLE:
                self._first[route] = "failed"
                LOG.warning(_FAILS, *route)


def _has_many_arrays(content: RecordDict) -> bool:
    return any(len(record) >= bundles.FEWEST for record in content.array_records.values())


def _route(request: Metadata) -> _Route:
    return request.dst_node_id, request.message_type

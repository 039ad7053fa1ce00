"""Concurrent, size-limited download of the replies that the SuperLink has announced.

A deployment's Grid downloads replies one after the other. It waits, possibly for hours, for objects that a SuperNode has not
uploaded yet, and raises for an unreadable object. So one node could delay all others past every deadline, or make their replies
fail. This module queries the SuperLink for each node separately, and downloads each reply in a separate thread.

Only two fields of an announcement are trusted: the request id, which the SuperLink has checked, and the id of the root object,
which is a hash. The SuperNode controls everything else, such as the object tree and the sender named in the reply.
"""

from __future__ import annotations

import contextlib
import copy
import json
import math
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from flwr.app import Array, Error, Message, RecordDict
from flwr.app.message.arraychunk import ArrayChunk
from flwr.app.metadata import Metadata
from flwr.serverapp import Grid
from flwr.supercore.inflatable.inflatable_object import get_object_body, get_object_head_values_from_object_content
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_confirm_message_received_fn_protobuf,
    make_pull_object_fn_protobuf,
)
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents, pull_objects

from flwr_robustcomp.errors import in_words
from flwr_robustcomp.flower import LOG, addressed, warn_renamed
from flwr_robustcomp.flower.grids import grids_in, is_simulated

__all__ = ["Announced", "Most", "announced"]

_CLIENTS = ("_client", "_grpc_stub")
"""The Grid attribute that holds the SuperLink client: its name from Flower 1.33 on, and its earlier name."""

_CALLS = ("PullMessages", "PullObject", "ConfirmMessageReceived")
"""The methods of the SuperLink client that this module calls."""

_UNGUARDED = "replies are downloaded without a size limit, and one stalled upload can hold up a round"

_UNAVAILABLE, _OFFLINE = 4, 5
"""Flower's error codes for an unavailable reply and an unavailable node."""

_AT_ONCE = 256
"""The most objects of a reply to download in one call. Flower creates a task for each, and a node can cheaply list many."""

_PAUSE, _RATE = 0.5, 100
"""The polling interval in seconds for an object that is still uploading, and the limit of polls per second over all nodes.
A SuperNode uploads a reply's root object last, so Flower's pauses of up to ten seconds would detect a slow reply late."""

_PIECE = f"{ArrayChunk.__qualname__} ".encode()
"""The byte prefix of Flower's serialised objects that hold chunks of array data."""


class Most(NamedTuple):
    """Size limits of a reply in bytes: ``total`` for all of it, and ``besides`` for the data outside its arrays.

    The latter has its own limit because it grows up to 30-fold when it is parsed.
    """

    total: float = math.inf
    besides: float = math.inf

    def __str__(self) -> str:
        return f"{self.total:,.0f} bytes, {self.besides:,.0f} of them outside of arrays"


class Announced:
    """The background download of one reply from the SuperLink; it polls every ``pause`` seconds for pending objects."""

    def __init__(self, grid: Any, client: Any, object_id: str, request: Metadata, most: Most, pause: float = _PAUSE) -> None:
        self._pause = pause
        self.request = request
        self._client = client
        self._address = {"node": grid.node, "run_id": grid.run.run_id}
        self._object_id = object_id
        self._most = self._left = most
        self._counting = threading.Lock()  # Flower pulls several objects at once
        self._reply: Message | None = None
        self._told = threading.Event()
        self._dropped = False
        threading.Thread(target=self._download, name="reply", daemon=True).start()

    def wait(self, most: float) -> bool:
        """Wait up to ``most`` seconds; return whether the download has ended, or is waiting for the node to upload more."""
        return self._told.wait(most)

    def message(self) -> Message | None:
        """Return the reply, or an error reply if the download failed; None while it is still running."""
        return self._reply

    def drop(self) -> None:
        """Stop the download."""
        self._dropped = True

    def _download(self) -> None:
        try:
            try:
                contents = self._contents()
            finally:  # confirm a refused reply too, or the SuperLink would keep it
                with contextlib.suppress(Exception):
                    confirm = make_confirm_message_received_fn_protobuf(self._client.ConfirmMessageReceived, **self._address)
                    confirm(self._object_id)
            reply: Any = inflate_object_from_contents(self._object_id, contents)
            self._reply = _reply(reply.error if reply.has_error() else reply.content, self.request)
        except Exception as error:  # noqa: BLE001 - whatever a node sends, it costs its own reply only
            self._reply = _lost(error, self.request)
        finally:
            self._told.set()

    def _contents(self) -> dict[str, bytes]:
        """Download the reply's root object and all its descendants within the size limits; return their bytes by object id."""
        pull = make_pull_object_fn_protobuf(self._pull, **self._address)
        contents: dict[str, bytes] = {}
        left, named = [self._object_id], {self._object_id}
        while left:
            batch = left[-_AT_ONCE:]
            del left[-_AT_ONCE:]
            pulled = pull_objects(batch, pull, initial_backoff=_PAUSE / 4, backoff_cap=self._pause, max_tries_per_object=None)
            contents |= pulled
            new = {
                child for content in pulled.values() for child in get_object_head_values_from_object_content(content)[1]
            } - named
            named |= new
            left += new
        if sum(_array_bytes(content, contents) for content in contents.values()) > self._most.total:
            raise ValueError(f"its arrays have more than {self._most.total:,.0f} bytes")
        return contents

    def _pull(self, request: Any) -> Any:
        if self._dropped:
            raise ConnectionAbortedError("nobody waits for the reply any more")
        response = self._client.PullObject(request)
        if not response.object_available:
            self._told.set()
        size = len(response.object_content)
        besides = 0 if response.object_content.startswith(_PIECE) else size
        with self._counting:
            self._left = left = Most(self._left.total - size, self._left.besides - besides)
        if min(left) < 0:
            raise ValueError(f"it has more than {self._most}")
        return response


def _array_bytes(content: bytes, contents: Mapping[str, bytes]) -> int:
    """Return the size in bytes of a serialised Flower Array once its chunks are joined; 0 if ``content`` is no Array.

    ``contents`` holds the downloaded objects by id. An Array that lists a chunk many times is larger than its download.
    """
    kind, pieces, _ = get_object_head_values_from_object_content(content)
    if kind != Array.__qualname__:
        return 0
    return sum([len(contents[pieces[place]]) for place in json.loads(get_object_body(content, Array))["arraychunk_ids"]])


def _reply(what: RecordDict | Error, request: Metadata) -> Message:
    """Build a reply to ``request`` with this content or error. Its sender is always the node that the request was sent to."""
    return Message(what, reply_to=addressed(RecordDict(), request))


def _lost(error: Exception, request: Metadata) -> Message:
    return _reply(Error(_UNAVAILABLE, f"the reply cannot be downloaded: {in_words(error)}"), request)


class _Question:
    """A proxy for a Grid's SuperLink client that records which replies are ready, but tells the Grid that none are."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.answer: Any = None

    def PullMessages(self, *request: Any, **options: Any) -> Any:
        self.answer = self._client.PullMessages(*request, **options)
        return type(self.answer)()


def announced(grid: Grid, requests: Mapping[str, Metadata], most: Most) -> Iterator[Announced | Message] | None:
    """Query the SuperLink for each node's replies, and yield a background download of each, size-limited by ``most``.

    A yielded `Message` is an error reply: the node is offline, or its replies cannot be listed. Returns None if the caller must
    use `Grid.pull_messages` instead: in a simulation, or if the Grid's SuperLink client is inaccessible.
    """
    name = next((name for name in _CLIENTS if vars(grid).get(name) is not None), None)
    if name is not None and hasattr(grid, "node") and (not requests or all(hasattr(vars(grid)[name], call) for call in _CALLS)):
        return _of_each_node(grid, name, requests, most)
    kind = type(grid)
    if any(is_simulated(layer) or type(layer).__name__ == "InMemoryGrid" for layer in grids_in(grid)):
        return None
    if kind.__module__.startswith("flwr."):
        warn_renamed(f"{kind.__name__}.{_CLIENTS[0]} with {', '.join(_CALLS)}", _UNGUARDED)
    else:
        LOG.warning("Download limits are off behind %s: %s. Wrap strategy.begin(grid) instead", kind.__name__, _UNGUARDED)
    return None


def _of_each_node(grid: Grid, name: str, requests: Mapping[str, Metadata], most: Most) -> Iterator[Announced | Message]:
    """Yield a background download, or an error reply, for each reply to ``requests`` that is ready or has failed.

    Each node is queried separately, so a failure loses only its replies. ``name`` is the Grid's attribute with the SuperLink
    client, and ``most`` limits a reply's size.
    """
    client = vars(grid)[name]
    of_node: dict[int, list[str]] = defaultdict(list)
    for message_id, request in requests.items():
        of_node[request.dst_node_id].append(message_id)
    online = set(of_node)
    with contextlib.suppress(Exception):  # asked first, so that a node's last reply is found
        online = set(grid.get_node_ids()) if of_node else online
    for node, ids in of_node.items():
        asking, question = copy.copy(grid), _Question(client)
        vars(asking)[name] = question
        try:
            list(asking.pull_messages(ids))
        except Exception as error:  # noqa: BLE001 - as above
            yield from [_lost(error, requests[request_id]) for request_id in ids]
            continue
        replies = [] if question.answer is None else question.answer.messages_list
        if not replies and node not in online:  # until 1.42 the SuperLink answers for such a node
            yield from [_reply(Error(_OFFLINE, "Error: Node Unavailable"), requests[request_id]) for request_id in ids]
        for message in replies:
            if (asked := requests.get(message.metadata.reply_to_message_id)) is not None:
                yield Announced(grid, client, message.metadata.message_id, asked, most, max(_PAUSE, len(of_node) / _RATE))

"""Replies that the SuperLink has announced, each downloaded by itself.

The Grid of a deployment downloads the replies that it finds one after the other. It waits for objects that a SuperNode has not
uploaded yet, for hours if need be, and raises for one that cannot be read. So one node could hold up all others, past every
deadline, or take their replies with it. Here the SuperLink is asked about each node by itself, and each reply has a thread.

Of what the SuperLink says about a reply, only the request that it is to and the id of its first object are believed: the
SuperLink has checked the one, and the other is a hash. A SuperNode chooses all else, such as the tree of the objects, and the
sender that is written in the reply.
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
"""Where a Grid keeps what talks to the SuperLink: from 1.33 on, and before."""

_CALLS = ("PullMessages", "PullObject", "ConfirmMessageReceived")
"""The client's methods that are used here."""

_UNGUARDED = "replies are downloaded without a size limit, and one stalled upload can hold up a round"

_UNAVAILABLE, _OFFLINE = 4, 5
"""Flower's codes for a reply and for a node that are not there."""

_AT_ONCE = 256
"""Objects that Flower is asked for at once: it keeps a task for each, and 64 bytes are enough to name one more."""

_PAUSE, _RATE = 0.5, 100
"""Seconds between two requests for an object that is being uploaded, and such requests a second for all nodes together.
A SuperNode uploads a reply's first object last, so with Flower's pauses of up to ten seconds a slow reply is noticed late."""

_PIECE = f"{ArrayChunk.__qualname__} ".encode()
"""What the objects begin with that hold the data of arrays."""


class Most(NamedTuple):
    """Bytes that a reply may have in all, and ``besides`` array data: Python needs thirty times as much for a list."""

    total: float = math.inf
    besides: float = math.inf

    def __str__(self) -> str:
        return f"{self.total:,.0f} bytes, {self.besides:,.0f} of them outside of arrays"


class Announced:
    """A reply on its way from the SuperLink. An object that is not uploaded yet is asked for every ``pause`` seconds."""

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
        """Wait until the reply is there, or known not to be uploaded yet; return False where neither was told in time."""
        return self._told.wait(most)

    def message(self) -> Message | None:
        """Return the reply if it is there."""
        return self._reply

    def drop(self) -> None:
        """Stop the download."""
        self._dropped = True

    def _download(self) -> None:
        try:
            try:
                contents = self._contents()
            finally:  # also of a reply that is refused, which the SuperLink would keep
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
        """Download the reply's first object, and then what each object names."""
        pull = make_pull_object_fn_protobuf(self._pull, **self._address)
        contents: dict[str, bytes] = {}
        left, named = [self._object_id], {self._object_id}
        while left:
            now = left[-_AT_ONCE:]
            del left[-_AT_ONCE:]
            came = pull_objects(now, pull, initial_backoff=_PAUSE / 4, backoff_cap=self._pause, max_tries_per_object=None)
            contents |= came
            new = {one for content in came.values() for one in get_object_head_values_from_object_content(content)[1]} - named
            named |= new
            left += new
        if sum(_array_bytes(content, contents) for content in contents.values()) > self._most.total:
            raise ValueError(f"its arrays have more than {self._most.total:,.0f} bytes")
        return contents

    def _pull(self, request: Any) -> Any:
        if self._dropped:
            raise ConnectionAbortedError("nobody waits for the reply any more")
        found = self._client.PullObject(request)
        if not found.object_available:
            self._told.set()
        size = len(found.object_content)
        besides = 0 if found.object_content.startswith(_PIECE) else size
        with self._counting:
            self._left = left = Most(self._left.total - size, self._left.besides - besides)
        if min(left) < 0:
            raise ValueError(f"it has more than {self._most}")
        return found


def _array_bytes(content: bytes, contents: Mapping[str, bytes]) -> int:
    """Return how long the data of an Array will be, which may name the same piece a million times; 0 for other objects."""
    kind, pieces, _ = get_object_head_values_from_object_content(content)
    if kind != Array.__qualname__:
        return 0
    return sum([len(contents[pieces[place]]) for place in json.loads(get_object_body(content, Array))["arraychunk_ids"]])


def _reply(what: RecordDict | Error, request: Metadata) -> Message:
    """Return a reply to a request, of the node that was asked, whatever the node has written on its own."""
    return Message(what, reply_to=addressed(RecordDict(), request))


def _lost(error: Exception, request: Metadata) -> Message:
    return _reply(Error(_UNAVAILABLE, f"the reply cannot be downloaded: {in_words(error)}"), request)


class _Question:
    """Stands before a Grid's client: it keeps the answer about replies to itself, so that nothing is downloaded."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.answer: Any = None

    def PullMessages(self, *request: Any, **options: Any) -> Any:
        self.answer = self._client.PullMessages(*request, **options)
        return type(self.answer)()


def announced(grid: Grid, requests: Mapping[str, Metadata], most: Most) -> Iterator[Announced | Message] | None:
    """Ask the SuperLink which replies it has, one node after the other; each is downloaded as it is iterated over.

    A download ends at ``most`` bytes. A plain message is an error: the node is offline, or its replies cannot be listed.
    Returns None where `Grid.pull_messages` has to fetch them: in a simulation, or where the Grid's client is out of reach.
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
    """Ask about one node after the other: an answer that cannot be sent, or read, takes all replies in it along."""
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
            yield from [_lost(error, requests[one]) for one in ids]
            continue
        found = [] if question.answer is None else question.answer.messages_list
        if not found and node not in online:  # until 1.42 the SuperLink answers for such a node
            yield from [_reply(Error(_OFFLINE, "Error: Node Unavailable"), requests[one]) for one in ids]
        for message in found:
            if (asked := requests.get(message.metadata.reply_to_message_id)) is not None:
                yield Announced(grid, client, message.metadata.message_id, asked, most, max(_PAUSE, len(of_node) / _RATE))

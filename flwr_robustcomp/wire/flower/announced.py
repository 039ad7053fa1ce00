"""Downloads of the replies that a SuperLink announces, within size limits, and the sample on which they are tried first.

A deployment's Grid downloads replies one after the other. It waits, possibly for hours, for objects that a SuperNode has not
uploaded yet, and raises for an unreadable object. So one node could delay all others past every deadline, or make their replies
fail. This module queries the SuperLink for each node separately, and downloads each reply in a separate thread.

Only two fields of an announcement are trusted: the sender, whom the SuperLink has authenticated, and the id of the root object,
which is a hash. The SuperNode controls everything else, such as the object tree and the sender named in the reply. From Flower
1.43 on, any node can send any number of replies to a request. Only the first reply of the node that was asked is downloaded.

All of this rests on private names of Flower, so it is first tried on a sample reply. If that fails, the run is refused, or
the public Grid downloads the replies. No node has a part in that trial, so none can switch the limits off.

The public Grid does not tell who sent a reply. There the request's id proves the sender: it is a secret (`make_id_secret`) that
only the node that was asked receives.
"""

from __future__ import annotations

import contextlib
import json
import math
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from flwr.app import Array, ArrayRecord, Error, Message, Metadata, RecordDict
from flwr.serverapp import Grid

from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import in_words
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.wire.flower import LOG, REPLY_UNAVAILABLE, SERVER_NODE_ID, error_reply, reply_to, warn_renamed
from flwr_robustcomp.wire.flower.callers import flowers_loop
from flwr_robustcomp.wire.flower.grids import grids_in, has_superlink, is_flowers, is_local
from flwr_robustcomp.wire.flower.stopping import ending_if_stopped


class SampleLink:
    """Serves ``reply``, which answers ``request`` with an array of `SIZE` bytes, in the installed Flower's own formats."""

    SIZE = 8192

    def __init__(self) -> None:
        self.request = Metadata(1, "sample", SERVER_NODE_ID, SERVER_NODE_ID + 1, "", "", time.time(), 3600.0, "train")
        array = Array("uint8", (self.SIZE,), "sample", bytes(self.SIZE))
        self.reply = reply_to(self.request, RecordDict({"arrays": ArrayRecord({"sample": array})}))
        self.confirmed = False
        self._objects = dict(_serialised(self.reply))

    def PullMessages(self, request: Any, **options: Any) -> Any:
        """Announce the reply."""
        response = _response_to(request)
        envelope = response.messages_list.add().metadata
        envelope.message_id = self.reply.object_id
        envelope.reply_to_message_id = self.request.message_id
        envelope.src_node_id = self.request.dst_node_id
        return response

    def PullObject(self, request: Any, **options: Any) -> Any:
        """Return one of the reply's objects."""
        return _response_to(request, object_found=True, object_available=True, object_content=self._objects[request.object_id])

    def ConfirmMessageReceived(self, request: Any, **options: Any) -> None:
        """Record that the reply may be deleted."""
        self.confirmed = True


def _serialised(root: Any) -> Iterator[tuple[str, bytes]]:
    """Yield the id and the bytes of an object and of all its descendants."""
    yield root.object_id, root.deflate()
    for child in (root.children or {}).values():
        yield from _serialised(child)


def _response_to(request: Any, **fields: Any) -> Any:
    kind = type(request)
    return getattr(sys.modules[kind.__module__], kind.__name__.replace("Request", "Response"))(**fields)


# ruff: noqa: PLC0415 (private names are imported on use, so that a missing one fails the trial and not the import)


_CLIENTS = ("_client", "_grpc_stub")
"""The Grid attribute that holds the SuperLink client: its name from Flower 1.33 on, and its earlier name."""

_CALLS = ("PullMessages", "PullObject", "ConfirmMessageReceived")
"""The methods of the SuperLink client that this module calls."""

_UNGUARDED = "replies are downloaded without a size limit, and one stalled upload can hold up a round"

_OFFLINE = 5
"""Flower's error code for an unavailable node."""

_AT_ONCE = 256
"""The most objects of a reply to download in one call. Flower creates a task for each, and a node can cheaply list many."""

_PAUSE, _RATE = 0.5, 100
"""The polling interval in seconds for an object that is still uploading, and the limit of polls per second over all nodes.
A SuperNode uploads a reply's root object last, so Flower's pauses of up to ten seconds would detect a slow reply late."""

_PIECE = b"ArrayChunk "
"""The byte prefix of Flower's serialised objects that hold chunks of array data."""


class DownloadLimit(NamedTuple):
    """Size limits of a reply in bytes: ``total`` for all of it, and ``besides`` for the data outside its arrays.

    The latter has its own limit because it grows up to 30-fold when it is parsed.
    """

    total: float = math.inf
    besides: float = math.inf

    def __str__(self) -> str:
        return f"{self.total:,.0f} bytes, {self.besides:,.0f} of them outside of arrays"


class Announced:
    """The background download of one reply from the SuperLink; it polls every ``pause`` seconds for pending objects."""

    def __init__(
        self, grid: Any, client: Any, object_id: str, request: Metadata, most: DownloadLimit, pause: float = _PAUSE
    ) -> None:
        self._pause = pause
        self.request = request
        self._client = client
        self._address = _address(grid)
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
            from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents

            try:
                contents = self._contents()
            finally:  # confirm a refused reply too, or the SuperLink would keep it
                with contextlib.suppress(Exception):
                    _confirm(self._client, self._address, self._object_id)
            reply: Any = inflate_object_from_contents(self._object_id, contents)
            self._reply = _reply(reply.error if reply.has_error() else reply.content, self.request)
        except Exception as error:  # noqa: BLE001 - whatever a node sends, it costs its own reply only
            self._reply = _lost(error, self.request)
        finally:
            self._told.set()

    def _contents(self) -> dict[str, bytes]:
        """Download the reply's root object and all its descendants within the size limits; return their bytes by object id."""
        from flwr.supercore.inflatable.inflatable_object import get_object_head_values_from_object_content
        from flwr.supercore.inflatable.inflatable_protobuf_utils import make_pull_object_fn_protobuf
        from flwr.supercore.inflatable.inflatable_utils import pull_objects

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
            self._left = left = DownloadLimit(self._left.total - size, self._left.besides - besides)
        if min(left) < 0:
            raise ValueError(f"it has more than {self._most}")
        return response


def _array_bytes(content: bytes, contents: Mapping[str, bytes]) -> int:
    """Return the size in bytes of a serialised Flower Array once its chunks are joined; 0 if ``content`` is no Array.

    ``contents`` holds the downloaded objects by id. An Array that lists a chunk many times is larger than its download.
    """
    from flwr.supercore.inflatable.inflatable_object import get_object_body, get_object_head_values_from_object_content

    kind, pieces, _ = get_object_head_values_from_object_content(content)
    if kind != Array.__qualname__:
        return 0
    return sum([len(contents[pieces[place]]) for place in json.loads(get_object_body(content, Array))["arraychunk_ids"]])


def _reply(what: RecordDict | Error, request: Metadata) -> Message:
    """Build a reply to ``request`` with this content or error. Its sender is always the node that the request was sent to."""
    return error_reply(request, what) if isinstance(what, Error) else reply_to(request, what)


def attributed(reply: Message, request: Metadata) -> Message:
    """Return a reply that the public Grid has downloaded, with the request's node in the place of the sender that it names."""
    return _reply(reply.error if reply.has_error() else reply.content, request)


def make_id_secret(request: Message) -> None:
    """Make the id of a request unpredictable, before it is pushed.

    Flower's id is a hash of the message, and another node could guess all of that. The time to live is the one field that may
    be set and that apps do not read. So it grows by a secret fraction of at most 1/128, which gives about 45 random bits.
    """
    request.metadata.ttl *= 1 + secret_seed() / 2**70


def offline_reply(request: Metadata) -> Message:
    """Build the error reply that Flower gives for a node that is offline."""
    return _reply(Error(_OFFLINE, "Error: Node Unavailable"), request)


def is_queued(grid: Grid, request: Metadata) -> bool:
    """Whether the SuperLink still has a request to deliver. From Flower 1.43 on, it keeps one until its node confirms it."""
    if flowers_loop() is None:
        return False
    inner = grids_in(grid)[-1]
    with contextlib.suppress(Exception):  # in doubt the request may be lost, and is sent again
        from flwr.proto.message_pb2 import PullObjectRequest

        asked = PullObjectRequest(object_id=request.message_id, **_address(inner))
        return bool(_client(inner).PullObject(asked).object_found)
    return False


def withdraw(grid: Grid, request: Metadata) -> None:
    """Take a request out of the SuperLink's queue, or a node that returns would train for a reply that nobody awaits."""
    if is_queued(grid, request):
        with contextlib.suppress(Exception):  # that costs the node's time, and changes no result
            inner = grids_in(grid)[-1]
            _confirm(_client(inner), _address(inner), request.message_id)


def _address(grid: Any) -> dict[str, Any]:
    return {"node": grid.node, "run_id": grid.run.run_id}


def _confirm(client: Any, address: dict[str, Any], message_id: str) -> None:
    """Let the SuperLink delete a message."""
    from flwr.supercore.inflatable.inflatable_protobuf_utils import make_confirm_message_received_fn_protobuf

    make_confirm_message_received_fn_protobuf(client.ConfirmMessageReceived, **address)(message_id)


def _lost(error: Exception, request: Metadata) -> Message:
    return _reply(Error(REPLY_UNAVAILABLE, f"the reply cannot be downloaded: {in_words(error)}"), request)


class _Question:
    """A proxy for a Grid's SuperLink client that records which replies are ready, but tells the Grid that none are."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.answer: Any = None

    def PullMessages(self, *request: Any, **options: Any) -> Any:
        self.answer = self._client.PullMessages(*request, **options)
        return type(self.answer)()


def announced(grid: Grid, requests: Mapping[str, Metadata], most: DownloadLimit) -> Iterator[Announced | Message] | None:
    """Query the SuperLink for each node's replies, and yield a background download of each, size-limited by ``most``.

    A yielded `Message` is an error reply, because the node is offline or its replies cannot be listed, or a reply that the
    public Grid has downloaded. Returns None if the caller must use `Grid.pull_messages` instead: in a simulation, or if the
    Grid is not Flower's.
    """
    if is_local(grid):
        return None
    if not is_flowers(grid):
        if not has_superlink(grid):  # otherwise the Grid inside keeps the limits
            LOG.warning("%s has no Grid of Flower's in an attribute: %s", type(grid).__name__, _UNGUARDED)
        return None
    if not requests:  # the Grid may not have connected yet
        return iter(())
    return _inbox_of(grid).poll(grid, requests, most)


def obstacle_to_limits(grid: Grid) -> str | None:
    """Return the change in Flower that keeps a connected Grid's downloads from being limited; None if they can be."""
    return _inbox_of(grid).obstacle


def _inbox_of(grid: Grid) -> _Inbox:
    if "_robustcomp_inbox" not in vars(grid):
        vars(grid)["_robustcomp_inbox"] = _Inbox(grid)
    inbox: _Inbox = vars(grid)["_robustcomp_inbox"]
    return inbox


class _Inbox:
    """The way in which a Grid's replies are downloaded, and the requests that have had their one reply."""

    def __init__(self, grid: Grid) -> None:
        self._answered: WeakValueDictionary[str, Metadata] = WeakValueDictionary()
        self.obstacle: str | None = None
        try:
            _try_sample(grid)
        except Exception as error:  # noqa: BLE001 - a change in Flower can raise anything
            self.obstacle = f"the internals of {type(grid).__name__} ({error})"
            warn_renamed(self.obstacle, _UNGUARDED)

    def poll(self, grid: Grid, requests: Mapping[str, Metadata], most: DownloadLimit) -> Iterator[Announced | Message]:
        """Yield what `announced` does. Each node is queried separately, so a failure loses only its replies."""
        of_node: dict[int, dict[str, Metadata]] = defaultdict(dict)
        for message_id, request in requests.items():
            of_node[request.dst_node_id][message_id] = request
        online, pause = set(of_node), max(_PAUSE, len(of_node) / _RATE)
        with contextlib.suppress(Exception), ending_if_stopped():  # asked first, so that a node's last reply is found
            online = set(grid.get_node_ids())
        for node, asked in of_node.items():
            try:
                with ending_if_stopped():
                    listed = grid.pull_messages([*asked]) if self.obstacle else _announcements(grid, _client(grid), [*asked])
                replies = [reply for reply in listed if self._admit(reply.metadata, asked)]
            except Exception as error:  # noqa: BLE001 - whatever a node sends, it costs its own replies only
                yield from [_lost(error, request) for request in asked.values()]
                continue
            if not replies and node not in online:  # until 1.42 the SuperLink answers for such a node
                for request in asked.values():
                    withdraw(grid, request)
                    yield offline_reply(request)
            for reply in replies:
                request = asked[reply.metadata.reply_to_message_id]
                if self.obstacle is None:
                    yield Announced(grid, _client(grid), reply.metadata.message_id, request, most, pause)
                else:
                    yield attributed(reply, request)

    def _admit(self, reply: Metadata, asked: Mapping[str, Metadata]) -> bool:
        """Mark a request as answered and return True, if this is the first reply to it from its node or the SuperLink."""
        key = reply.reply_to_message_id
        if key not in asked or key in self._answered or reply.src_node_id not in (asked[key].dst_node_id, SERVER_NODE_ID):
            return False
        self._answered[key] = asked[key]
        return True


def _client(grid: Grid) -> Any:
    """Return a connected Grid's SuperLink client."""
    for client in map(vars(grid).get, _CLIENTS):
        if all(hasattr(client, call) for call in _CALLS):
            return client
    raise AttributeError(f"it has no {_CLIENTS[0]} with {', '.join(_CALLS)}")


def _announcements(grid: Grid, client: Any, ids: list[str]) -> list[Any]:
    """Ask ``client`` which replies to these requests are ready. A copy of the Grid builds the query, whose form varies."""
    asking, question = copied(grid), _Question(client)
    vars(asking).update(dict.fromkeys(_CLIENTS, question))
    list(type(grid).pull_messages(asking, ids))
    return list(question.answer.messages_list)


def _try_sample(grid: Grid) -> None:
    """Raise unless a sample reply arrives whole within its size limits, and is refused beyond them. Nothing is sent."""
    _client(grid)
    link = SampleLink()
    (announcement,) = _announcements(grid, link, [link.request.message_id])

    def download(total: float) -> Message:
        pending = Announced(grid, link, announcement.metadata.message_id, link.request, DownloadLimit(total, link.SIZE / 2))
        pending.wait(60.0)
        return pending.message() or _lost(TimeoutError(), link.request)

    if (reply := download(2 * link.SIZE)).has_error():
        raise ValueError(reply.error.reason)
    if reply.content != link.reply.content or not link.confirmed or not download(link.SIZE).has_error():
        raise ValueError("a sample reply was altered, left unconfirmed or taken beyond its limit")

"""The SuperLink's half of what a deployment's Grid says, in memory: replies whose objects may be missing or broken."""

from __future__ import annotations

import importlib
from threading import Event
from typing import Any

from flwr.app import Message, RecordDict
from flwr.common.serde import message_to_proto
from flwr.proto.message_pb2 import ObjectTree, PullObjectResponse
from flwr.serverapp import Grid
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
from flwr.supercore.run import Run

__all__ = ["Superlink"]


class Superlink:
    """Stands in for the client of a Grid.

    Attributes
    ----------
    missing : set of str
        Ids of objects that are announced and not uploaded.
    fatal : set of str
        Ids of requests whose replies the SuperLink cannot put into an answer: what else would be in it is lost.
    open : Event
        While it is not set, no object is handed out, nor said to be missing.
    offline : set of int
        Nodes that it does not list. As in Flower 1.43, it makes no error replies for them.
    queued : set of str
        Ids of the requests that no node has confirmed.
    confirmed : list of str
        Ids of the replies that it may delete.
    sent : int
        Bytes of the objects that were asked for.
    """

    def __init__(self) -> None:
        self.missing: set[str] = set()
        self.fatal: set[str] = set()
        self.open = Event()
        self.open.set()
        self.sent = 0
        self.offline: set[int] = set()
        self.queued: set[str] = set()
        self.confirmed: list[str] = []
        self._replies: dict[str, list[tuple[Message, ObjectTree, int]]] = {}
        self._objects: dict[str, bytes] = {}

    def grid(self) -> Grid:
        """Make the Grid that Flower's ServerApps have, with this for its client."""
        try:
            module, name = importlib.import_module("flwr.superlink.grid.http_grid"), "HttpGrid"
        except ImportError:
            module, name = importlib.import_module("flwr.superlink.grid.grpc_grid"), "GrpcGrid"
        grid: Grid = getattr(module, name)(token="token")
        grid.set_run(Run.create_empty(1))
        vars(grid)["get_node_ids"] = lambda: set(range(1000)) - self.offline
        if name == "HttpGrid":
            vars(grid)["_client"] = self
        else:
            vars(grid).update(_grpc_stub=self, _channel=self)
        return grid

    def announce(
        self,
        reply: Message,
        *,
        uploaded: bool = True,
        spoilt: bool = False,
        to: Message | None = None,
        besides: str | None = None,
    ) -> None:
        """Take a reply; without its objects, or with objects that cannot be read.

        Its envelope can be that of a reply ``to`` another request. It can name an object ``besides`` that nobody uploads.
        """
        reply.metadata.__dict__["_message_id"] = reply.object_id
        objects = {key: one.deflate() for key, one in get_all_nested_objects(reply).items()}
        self._objects |= {key: content[:-1] + b"\xff" if spoilt else content for key, content in objects.items()}
        self.missing |= set() if uploaded else set(objects)
        tree = get_object_tree(reply)
        if besides is not None:
            tree.children.append(ObjectTree(object_id=besides))
            self.missing.add(besides)
        envelope = (reply if to is None else Message(RecordDict(), reply_to=to)).metadata
        self._replies.setdefault(envelope.reply_to_message_id, []).append((reply, tree, envelope.src_node_id))

    def PullMessages(self, request: Any) -> Any:
        """Hand out each reply once."""
        ids = request.reply_to_message_ids.vals if hasattr(request, "reply_to_message_ids") else request.message_ids  # 1.43
        there = {one: self._replies.pop(one) for one in ids if one in self._replies}
        if self.fatal & there.keys():
            raise ValueError("Invalid protobuf response payload")
        answer = importlib.import_module(type(request).__module__).PullAppMessagesResponse()
        for request_id, replies in there.items():
            for reply, tree, sender in replies:
                answer.messages_list.append(message_to_proto(_without_content(reply)))
                answer.messages_list[-1].metadata.reply_to_message_id = request_id
                answer.messages_list[-1].metadata.src_node_id = sender
                answer.message_object_trees.append(tree)
        return answer

    def PullObject(self, request: Any) -> PullObjectResponse:
        """Return an object, or say that it is not there yet."""
        if request.object_id not in self._objects and request.object_id not in self.missing:
            return PullObjectResponse(object_found=request.object_id in self.queued)
        self.open.wait()
        there = request.object_id not in self.missing
        content = self._objects[request.object_id] if there else b""
        self.sent += len(content)
        return PullObjectResponse(object_found=True, object_available=there, object_content=content)

    def ConfirmMessageReceived(self, request: Any) -> None:
        """Note the message, and deliver it no more."""
        self.queued.discard(request.message_object_id)
        self.confirmed.append(request.message_object_id)


def _without_content(message: Message) -> Message:
    strip = importlib.import_module("flwr.app.message").remove_content_from_message
    found: Message = strip(message)
    return found

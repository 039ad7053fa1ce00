"""An in-memory SuperLink client with one sample reply, on which downloads are tried before they are relied on."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Any

from flwr.app import Array, ArrayRecord, Metadata, RecordDict

from flwr_robustcomp.wire.flower import SERVER_NODE_ID, reply_to

__all__ = ["SampleLink"]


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

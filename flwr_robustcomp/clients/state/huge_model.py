"""A huge model waits in its state file while the app trains, so that the app holds the only copy in memory."""

from __future__ import annotations

from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp._internal.heap import trim_heap
from flwr_robustcomp.clients.state.folder import in_memory, is_mapped
from flwr_robustcomp.wire.downlink.records import array_bytes
from flwr_robustcomp.wire.flower import with_content
from flwr_robustcomp.wire.flower.containers import records_in

__all__ = ["call_with_own_copy"]


def call_with_own_copy(call_next: ClientAppCallable, message: Message, context: Context) -> Message:
    """Call the app with the message's mapped records as ordinary bytes, which it can free by removing the arrays."""
    mapped = {key: record for key, record in records_in(message.content, ArrayRecord).items() if is_mapped(record)}
    if not mapped:
        return call_next(message, context)
    request = with_content(
        message, RecordDict({**message.content, **{key: in_memory(record) for key, record in mapped.items()}})
    )
    reply = call_next(request, context)
    del request
    trim_heap(array_bytes(message.content))  # the update is now measured against the file's pages
    return reply

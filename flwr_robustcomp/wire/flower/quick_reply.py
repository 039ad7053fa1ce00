"""Fast construction of reply messages, for simulations of many nodes.

Flower's constructors check types and copy their arguments, which costs a batch of nodes more time than its gradients. This
module fills the same objects directly. It does so only if a sample equals the constructors' result.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Mapping

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, Metadata, MetricRecord, RecordDict

from flwr_robustcomp.wire.arrays import array_of
from flwr_robustcomp.wire.flower import addressed, warn_renamed

__all__ = ["ArrayFields", "quick_reply"]

ArrayFields = tuple[str, tuple[int, ...], str, bytes]
"""dtype, shape, stype and data of an Array."""


def quick_reply(
    message: Message,
    arrays: Mapping[str, ArrayFields],
    metrics: MetricRecord,
    records: Mapping[str, ConfigRecord],
    created_at: float,
    *,
    more: Mapping[str, float] | None = None,
) -> Message:
    """Build the reply to a message quickly, without Flower's validation, from its arrays, metrics and further ``records``.

    ``more`` holds further metrics, added to a copy of ``metrics``. ``created_at`` is the reply's timestamp, in Unix time.
    """
    if _can_fill():
        return _filled(message, arrays, metrics, records, created_at, more or {})
    return _constructed(message, arrays, MetricRecord({**metrics, **(more or {})}), records)


@functools.cache
def _can_fill() -> bool:
    """Whether this Flower's objects have exactly the fields that `_filled` writes; warns if not."""
    request = addressed(RecordDict(), Metadata(1, "sample", 1, 2, "", "", time.time(), 60.0, "train"))
    arrays = {"sample": ("uint8", (1,), "sample", bytes(1))}
    expected = _constructed(request, arrays, MetricRecord(), {})
    with contextlib.suppress(Exception):  # a change in Flower can raise anything
        reply = _filled(request, arrays, MetricRecord(), {}, expected.metadata.created_at, {})
        reply.metadata.ttl = expected.metadata.ttl  # they differ by rounding
        if vars(reply) == vars(expected):
            return True
    warn_renamed("the fields of Message", "simulations of many nodes are slower")
    return False


def _constructed(
    message: Message, arrays: Mapping[str, ArrayFields], metrics: MetricRecord, records: Mapping[str, ConfigRecord]
) -> Message:
    record = ArrayRecord({name: Array(*fields) for name, fields in arrays.items()})
    return Message(RecordDict({"arrays": record, "metrics": metrics, **records}), reply_to=message)


def _filled(
    message: Message,
    arrays: Mapping[str, ArrayFields],
    metrics: MetricRecord,
    records: Mapping[str, ConfigRecord],
    created_at: float,
    more: Mapping[str, float],
) -> Message:
    record = ArrayRecord()
    record.__dict__["_data"].update({name: array_of(*fields) for name, fields in arrays.items()})
    copied = metrics.copy()
    copied.__dict__["_data"].update(more)
    content = RecordDict()
    content.__dict__["_data"].update(arrays=record, metrics=copied, **records)
    request = message.metadata.__dict__
    metadata = Metadata.__new__(Metadata)
    metadata.__dict__.update(request)
    metadata.__dict__.update(
        _message_id="",
        _src_node_id=request["_dst_node_id"],
        _dst_node_id=request["_src_node_id"],
        _reply_to_message_id=request["_message_id"],
        _src_task_id=request["_dst_task_id"],
        _dst_task_id=request["_src_task_id"],
        _created_at=created_at,
        _ttl=request["_ttl"] - (created_at - request["_created_at"]),
        _delivered_at="",
    )
    reply = Message.__new__(Message)
    reply.__dict__.update(_metadata=metadata, _content=content, _error=None)
    return reply

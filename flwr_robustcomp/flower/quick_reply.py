"""Fast construction of reply messages, for simulations of many nodes.

Flower's constructors check types and copy their arguments, which costs a batch of nodes more time than its gradients. This
module fills the same objects directly. A test checks that they equal the constructors' results.
"""

from __future__ import annotations

from collections.abc import Mapping

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.app.metadata import Metadata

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
    record = ArrayRecord()
    record.__dict__["_data"].update({name: _quick_array(*fields) for name, fields in arrays.items()})
    copied = metrics.copy()
    if more:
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


def _quick_array(dtype: str, shape: tuple[int, ...], stype: str, data: bytes) -> Array:
    array = Array.__new__(Array)
    array.__dict__.update(dtype=dtype, shape=shape, stype=stype, data=data)
    return array

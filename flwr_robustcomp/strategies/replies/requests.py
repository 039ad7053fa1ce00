"""Read and complete the messages of a round, which a user's strategy may have built itself."""

from __future__ import annotations

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.flower import addressed

__all__ = ["model_in", "same_model", "with_round"]


def model_in(message: Message, key: str) -> ArrayRecord | None:
    """Return the model that a node will train from: the ArrayRecord under ``key``, or the only one."""
    if isinstance(model := message.content.get(key), ArrayRecord):
        return model
    records = list(message.content.array_records.values())
    return records[0] if len(records) == 1 else None


def same_model(first: ArrayRecord, second: ArrayRecord) -> bool:
    """Whether two records hold equal bytes under the same names; shared bytes are not read."""
    return first is second or (
        list(first) == list(second) and all(wire.same_bytes(first[name], second[name]) for name in first)
    )


def with_round(message: Message, server_round: int, *, override: bool) -> Message:
    """Return a message that tells the round, which compressors draw from; with ``override`` also where it names another."""
    configs = (record for record in message.content.values() if isinstance(record, ConfigRecord))
    named = next((number for config in configs if isinstance(number := config.get("server-round"), int)), None)
    if named == server_round or (named is not None and not override):
        return message
    added = {wire.ROUND_RECORD: ConfigRecord({"server-round": server_round})}
    # A client reads the first record that names a round.
    records = {**message.content, **added} if named is None else {**added, **message.content}
    return addressed(RecordDict(records), message.metadata)

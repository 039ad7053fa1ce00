"""The client's side of `bundles`."""

from __future__ import annotations

from collections.abc import Callable

from flwr.app import ConfigRecord, Message

from flwr_robustcomp import bundles
from flwr_robustcomp.wire import offer

__all__ = ["is_offered", "with_bundles"]

_LARGEST_INDEX = 1 << 26
"""Bytes; enough for half a million arrays."""


def is_offered(message: Message) -> bool:
    """Whether the server reads bundles, and may have sent some."""
    return message.content.config_records.get(offer.ROUND_RECORD, ConfigRecord()).get(offer.BUNDLES) == 1


def with_bundles(message: Message, handle: Callable[[Message], Message]) -> Message:
    """Unbundle a message in place, let the node answer it, and bundle the reply."""
    message.content = bundles.unbundled(message.content, _LARGEST_INDEX)
    offer.withdraw(message.content, offer.BUNDLES)
    reply = handle(message)
    if not reply.has_error():
        reply.content = bundles.bundled(reply.content)
        reply.content[bundles.READS] = ConfigRecord()
    return reply

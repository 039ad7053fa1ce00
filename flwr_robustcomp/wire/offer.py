"""The offer: metadata in a server's message about the formats it supports, the current training, and the model to cache.

The keys are in the record `ROUND_RECORD`, which clients hide from the app even if they do not know the keys. Under the old API
they are in the single config.
"""

from __future__ import annotations

from collections.abc import Mapping

from flwr.app import ConfigRecord, RecordDict

__all__ = ["BUNDLES", "KEEP", "READS", "RESUMED", "ROUND_RECORD", "TRAINING", "offered", "reads", "with_offer", "withdraw"]

ROUND_RECORD = "robustcomp.round"
"""Name of the ConfigRecord with the server's offer. It also holds the round number if the strategy's message lacks it."""

READS = "robustcomp.reads"
"""Offer key: the comma-separated stypes that the server can decode, besides those of `Drive`."""

TRAINING = "robustcomp.training"
"""Offer key: the number of earlier trainings on the same nodes in this run; omitted in the first."""

RESUMED = "robustcomp.resumed"
"""Offer key: present if this run resumed an earlier run's training at a round after the first."""

KEEP = "robustcomp.keep"
"""Offer key: asks the node to cache the message's dense model as its replica. The value is a downlink header, as JSON."""

BUNDLES = "robustcomp.bundles"
"""Offer key: the version of the `bundle` format that the server can read."""


def with_offer(content: RecordDict, offer: Mapping[str, str | int]) -> RecordDict:
    """Return a copy of a message's content with these keys added to the server's offer record, `ROUND_RECORD`."""
    return RecordDict({**content, ROUND_RECORD: ConfigRecord({**content.config_records.get(ROUND_RECORD, {}), **offer})})


def withdraw(content: RecordDict, key: str) -> None:
    """Remove a key from the server's offer in ``content``. The record is replaced, not edited, as other nodes may share it."""
    if key in (offer := content.config_records.get(ROUND_RECORD, ConfigRecord())):
        content[ROUND_RECORD] = ConfigRecord({name: value for name, value in offer.items() if name != key})
        if len(offer) == 1:
            del content[ROUND_RECORD]


def offered(content: RecordDict, key: str) -> object:
    """Return the value that the server sent under ``key`` in any ConfigRecord of a message; None if it is absent."""
    return next((record[key] for record in content.values() if isinstance(record, ConfigRecord) and key in record), None)


def reads(content: RecordDict, stype: str) -> bool:
    """Whether the server's message announces that it can decode payloads of this stype."""
    return stype in str(offered(content, READS)).split(",")

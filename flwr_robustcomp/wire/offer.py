"""The offer in a server's message: the forms that it reads, the training that it runs, and a replica to keep.

The keys stand in the record `ROUND_RECORD`, which clients that do not know them hide from the app. The old API has them in
its one config.
"""

from __future__ import annotations

from collections.abc import Mapping

from flwr.app import ConfigRecord, RecordDict

__all__ = ["BUNDLES", "KEEP", "READS", "RESUMED", "ROUND_RECORD", "TRAINING", "offered", "reads", "with_offer", "withdraw"]

ROUND_RECORD = "robustcomp.round"
"""Name of the ConfigRecord with the offer. It also tells the round, where a strategy's own message does not."""

READS = "robustcomp.reads"
"""Comma-separated stypes that the server reads, besides those of `Drive`."""

TRAINING = "robustcomp.training"
"""How many trainings came before this one on the same nodes; left out in the first."""

RESUMED = "robustcomp.resumed"
"""Present if this run took over an earlier run's training after its first round."""

KEEP = "robustcomp.keep"
"""Says that the dense model in the message is a version of the replica: a downlink header, as JSON."""

BUNDLES = "robustcomp.bundles"
"""The version of `bundle` that the server reads."""


def with_offer(content: RecordDict, offer: Mapping[str, str | int]) -> RecordDict:
    """Return a message's content with these keys added to its offer."""
    return RecordDict({**content, ROUND_RECORD: ConfigRecord({**content.config_records.get(ROUND_RECORD, {}), **offer})})


def withdraw(content: RecordDict, key: str) -> None:
    """Take a key out of a content's offer. The record is replaced, because other nodes may share it."""
    if key in (offer := content.config_records.get(ROUND_RECORD, ConfigRecord())):
        content[ROUND_RECORD] = ConfigRecord({name: value for name, value in offer.items() if name != key})
        if len(offer) == 1:
            del content[ROUND_RECORD]


def offered(content: RecordDict, key: str) -> object:
    """Return the value of one key of the offer; None if the server does not say."""
    return next((record[key] for record in content.values() if isinstance(record, ConfigRecord) and key in record), None)


def reads(content: RecordDict, stype: str) -> bool:
    """Whether the server says that it reads a form."""
    return stype in str(offered(content, READS)).split(",")

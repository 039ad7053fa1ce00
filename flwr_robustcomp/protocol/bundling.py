"""Messages in which each ArrayRecord travels as one Array (`wire.bundle`), and how both sides agree on that.

The server's offer says that it reads bundles. A node then bundles its reply, and adds the record `READS`. The server bundles
packed models from the first message on, and others once it has seen that record.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp.downlink.records import HEADER
from flwr_robustcomp.flower.sent_as import SentAs
from flwr_robustcomp.wire import bundle, offer

__all__ = ["FEWEST", "READS", "Bundled", "bundled", "offering", "saves_requests", "unbundled"]

READS = "robustcomp.reads-bundles"
"""Name of the empty ConfigRecord in a node's reply."""

FEWEST = 3
"""Arrays from which a bundle saves requests."""


class Bundled(SentAs):
    """A record that becomes a bundle only when Flower sends it, so that mods and Grid wrappers still see its arrays."""

    def sent(self) -> ArrayRecord:
        """Return the bundle. Flower asks many times, so it is made again only after a change."""
        entries, kept = bundle.entries_of(self), vars(self)
        if kept.get("_entries") != entries:
            kept.update(_entries=entries, _bundle=bundle.write(entries))
        record: ArrayRecord = kept["_bundle"]
        return record

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the arrays alone."""
        return type(self), (dict(self),)


def saves_requests(content: RecordDict) -> bool:
    """Whether a content has a record that is worth a bundle."""
    return any(len(record) >= FEWEST for record in content.array_records.values())


def bundled(content: RecordDict, made: dict[int, ArrayRecord] | None = None) -> RecordDict:
    """Return a content that travels in bundles. Contents that share a record share its bundle through ``made``."""
    made, other = {} if made is None else made, dict(content)  # a RecordDict warns where a record changes its type
    for key, record in content.array_records.items():
        if len(record) >= FEWEST:
            if id(record) not in made:
                made[id(record)] = Bundled(dict(record))
            other[key] = made[id(record)]
    return RecordDict(other)


def offering(contents: Sequence[tuple[RecordDict, bool]]) -> list[RecordDict]:
    """Return a server's contents with the offer, and bundled where they are paired with True; shared ones stay so.

    Flower uploads equal arrays once. So dense records that have most of their bytes in common, as per-node models with one
    backbone do, are not bundled.
    """
    dense = {
        id(r): r for content, wanted in contents if wanted and HEADER not in content for r in content.array_records.values()
    }
    pieces = {key: [(entry[0], len(entry[-1]), entry[-1][-64:]) for entry in bundle.entries_of(r)] for key, r in dense.items()}
    count = Counter(piece for listed in pieces.values() for piece in listed)
    made = {key: dense[key] for key, listed in pieces.items() if sum(p[1] if count[p] > 1 else -p[1] for p in listed) > 0}
    distinct = {(id(content), wanted): content for content, wanted in contents}
    ready = {key: offer.with_offer(bundled(c, made) if key[1] else c, {offer.BUNDLES: 1}) for key, c in distinct.items()}
    return [ready[id(content), wanted] for content, wanted in contents]


def unbundled(content: RecordDict, largest_index: float = math.inf) -> RecordDict:
    """Return a content with plain records; `WireError` for a malformed bundle, or if all indices together are too large."""
    other = dict(content)  # a RecordDict warns where a record changes its type
    for key, record in content.array_records.items():
        if isinstance(record, Bundled):
            other[key] = ArrayRecord(dict(record))
        elif bundle.is_bundle(record):
            other[key] = bundle.read(record, largest_index)
            largest_index -= bundle.index_size(record)
    return RecordDict(other)

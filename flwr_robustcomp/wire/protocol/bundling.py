"""Bundling: send each ArrayRecord of a message as one Array (`wire.bundle`), and negotiate this with the peer.

The server announces bundle support in its message (`wire.offer`). A node then bundles its reply and adds the record `READS`.
The server bundles compressed models from the first message on, and other models once it has seen that record.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp.wire import bundle, offer
from flwr_robustcomp.wire.downlink.records import HEADER
from flwr_robustcomp.wire.flower.sent_as import SentAs, can_substitute

__all__ = ["FEWEST", "READS", "Bundled", "bundled", "has_bundles", "offering", "saves_requests", "unbundled"]

READS = "robustcomp.reads-bundles"
"""Name of the empty ConfigRecord by which a node tells the server that it can read bundles (many Arrays sent as one)."""

FEWEST = 3
"""The smallest number of arrays in a record for which sending them as one Array (a bundle) saves network requests."""


class Bundled(SentAs):
    """An ArrayRecord that Flower sends as one Array (a bundle), while mods and Grid wrappers still see the separate arrays."""

    def sent(self) -> ArrayRecord:
        """Return the record to send, with all arrays joined into one. It is cached until an array changes."""
        entries, kept = bundle.entries_of(self), vars(self)
        if kept.get("_entries") != entries:
            kept.update(_entries=entries, _bundle=bundle.write(entries))
        record: ArrayRecord = kept["_bundle"]
        return record

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the separate arrays, without the cached copy that joins them for sending."""
        return type(self), (dict(self),)


def saves_requests(content: RecordDict) -> bool:
    """Whether a message has an ArrayRecord with so many arrays that sending them as one saves network requests."""
    return any(len(record) >= FEWEST and isinstance(record, ArrayRecord) for record in content.values())


def bundled(content: RecordDict, made: dict[int, ArrayRecord] | None = None) -> RecordDict:
    """Return the content with each ArrayRecord of at least `FEWEST` arrays set to travel as one Array (a bundle).

    ``made`` caches the results by ``id(record)``, so that messages which share a record also share its bundle.
    """
    made, other = {} if made is None else made, dict(content)  # a RecordDict warns where a record changes its type
    for key, record in content.array_records.items():
        if len(record) >= FEWEST and can_substitute():
            if id(record) not in made:
                made[id(record)] = Bundled(dict(record))
            other[key] = made[id(record)]
    return RecordDict(other)


def offering(contents: Sequence[tuple[RecordDict, bool]]) -> list[RecordDict]:
    """Return each outgoing content with a note that the server can read bundles (many Arrays sent as one).

    The bool beside a content says whether to send its own Arrays as a bundle. Uncompressed models that share most of their
    bytes, such as per-node models with a common backbone, are never bundled, because Flower uploads equal arrays only once. A
    content that several messages share remains one object.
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


def has_bundles(content: RecordDict) -> bool:
    """Whether `unbundled` has anything to split."""
    return any(isinstance(r, ArrayRecord) and (bundle.is_bundle(r) or isinstance(r, Bundled)) for r in content.values())


def unbundled(content: RecordDict, largest_index: float = math.inf) -> RecordDict:
    """Return the content with each bundle (many Arrays sent as one) split back into an ArrayRecord of separate Arrays.

    Raises `WireError` for a malformed bundle, or if the bundles' tables of contents together exceed ``largest_index`` bytes.
    """
    other = dict(content)  # a RecordDict warns where a record changes its type
    for key, record in content.array_records.items():
        if isinstance(record, Bundled):
            other[key] = ArrayRecord(dict(record))
        elif bundle.is_bundle(record):
            other[key] = bundle.read(record, largest_index)
            largest_index -= bundle.index_size(record)
    return RecordDict(other)

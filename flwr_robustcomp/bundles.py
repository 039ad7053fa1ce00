"""Messages in which each ArrayRecord travels as one Array (`wire.bundle`), and how both sides agree on that.

The server's offer says that it reads bundles. A node then bundles its reply, and adds the record `READS`. From then on the
server bundles the messages of that type to that node.
"""

from __future__ import annotations

import math
from typing import Any

from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp.flower.sent_as import SentAs
from flwr_robustcomp.wire import bundle

__all__ = ["FEWEST", "READS", "Bundled", "bundled", "unbundled"]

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


def bundled(content: RecordDict, made: dict[int, Bundled] | None = None) -> RecordDict:
    """Return a content that travels in bundles. Contents that share a record share its bundle through ``made``."""
    made, other = {} if made is None else made, content.copy()
    for key, record in content.array_records.items():
        if len(record) >= FEWEST:
            if id(record) not in made:
                made[id(record)] = Bundled(dict(record))
            other[key] = made[id(record)]
    return other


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

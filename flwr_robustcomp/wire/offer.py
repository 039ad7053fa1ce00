"""The offer: metadata in a server's message on the formats it decodes, whether training starts afresh, and what to cache.

The offer's keys are in the ConfigRecord `ROUND_RECORD`. Client mods hide that whole record from the app, unknown keys included.
Flower's old API has only one config per message, so there the keys go into that config.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.compressors.arraywise.folding import MOST_FOLDS, Subspace
from flwr_robustcomp.ops.planes import STEPS
from flwr_robustcomp.wire.flower.containers import config_in, config_of, content_of

ROUND_RECORD = "robustcomp.round"
"""Name of the ConfigRecord with the server's metadata for client mods, such as the formats it decodes and the round number."""

RESEARCH_RECORD = "robustcomp.estimate"
"""Name of the ConfigRecord that a research algorithm may add to a request and its reply. The app never sees it."""

READS = "robustcomp.reads"
"""Key in the server's message that lists the forms that a reply may have in this run, as comma-separated stypes."""

FOLDS = "robustcomp.folds"
"""Key in the server's message: how `Arraywise` folds each array in this round (`folds_of`); omitted from one bit on."""

BITS = "robustcomp.whole-bits"
"""Key in the server's message: the bits of `Arraywise` if they are 1, 3 or 4."""

TRAINING = "robustcomp.training"
"""Key in the server's message: how often this run has restarted training with another model; omitted if never."""

RESUMED = "robustcomp.resumed"
"""Key in the server's message: present if this run continues an earlier run's training, at a round after the first."""

BRANCH = "robustcomp.branch"
"""Key in the server's message: a text that changes with each rollback, and lasts across restarts; omitted before the first."""

KEEP = "robustcomp.keep"
"""Key by which the server asks a node to keep this uncompressed model, so that later messages can send only differences.

Its value is the model's `Header` (version and hash) as JSON.
"""

BUNDLES = "robustcomp.bundles"
"""Key in the server's message: the version of the `bundle` format (many Arrays sent as one) that the server can read."""


def with_offer(content: RecordDict, offer: Mapping[str, str | int]) -> RecordDict:
    """Return a copy of a message's content with the keys of ``offer`` added to the server's metadata record for client mods."""
    return content_of({**dict(content.items()), ROUND_RECORD: config_of({**config_in(content, ROUND_RECORD), **offer})})


def withdraw(content: RecordDict, key: str) -> None:
    """Remove a key from the server's metadata for client mods in ``content``, without changing other nodes' messages."""
    if key in (offer := config_in(content, ROUND_RECORD)):
        del offer[key]
        if offer:
            content[ROUND_RECORD] = config_of(offer)
        else:
            del content[ROUND_RECORD]


def offered(content: RecordDict, key: str) -> object:
    """Return the value that the server sent under ``key`` in any ConfigRecord of a message; None if it is absent."""
    for record in content.values():
        if key in record and isinstance(record, ConfigRecord):
            return record[key]
    return None


def folds_of(subspace: Subspace) -> str:
    """Return the value of `FOLDS` that asks for a subspace: its most folds, its phase, and the folds of each array."""
    return ",".join(map(str, (subspace.folds, subspace.phase, *subspace.by_array)))


def subspace(content: RecordDict) -> Subspace:
    """Return the subspace that the server's message asks for; the whole space if it asks for nothing that can be done."""
    asked = offered(content, FOLDS)
    if not (isinstance(asked, str) and re.fullmatch(r"[0-9]{1,2},[0-9]{1,10}(,[1-9][0-9]?)+", asked)):
        return Subspace()
    folds, phase, *by_array = map(int, asked.split(","))
    if max(2, *by_array) <= folds <= MOST_FOLDS and phase < 2**32:
        return Subspace(folds, phase, by_array=tuple(by_array))
    return Subspace()


def bits(content: RecordDict) -> int | None:
    """Return the whole number of bits that the server's message asks for; None if it asks for nothing that can be done."""
    asked = offered(content, BITS)
    if type(asked) is int and asked in STEPS:
        return asked
    return None


def reads(content: RecordDict, stype: str) -> bool:
    """Whether the server's message announces that it can decode payloads of this stype."""
    return stype in str(offered(content, READS)).split(",")

"""How a reply says which of a message's models its node has trained, as in IFCA.

The *choices* of a message are ArrayRecords of the same shapes, whose names differ only in a final number. The *label* is the
entry of a reply that has the name or the number of the chosen one. The app's strategy reads it. The server reads `RECORD`,
which names the model that the update was taken against, or else the name of the reply's own ArrayRecord.
"""

from __future__ import annotations

import string
from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp.wire.offer import offered

OFFER = "robustcomp.choices"
"""Key in the server's message: present if the server reads `RECORD`."""

RECORD = "robustcomp.choice"

_LABEL_KEY = "robustcomp.label"
"""Key in the app's own config: the name of the label, unless that is "cluster"."""

REMEDY = (
    "If the node chooses among several, send models like initial_arrays in records such as 'cluster-0' and 'cluster-1', "
    "override aggregate_train, and reply with the chosen number in a metric 'cluster'. "
    f'If that metric has another name, add config["{_LABEL_KEY}"] = "its name" in configure_train'
)


class Label(NamedTuple):
    """The place of a label in a reply."""

    kind: str
    record: str
    name: str


def choices(content: RecordDict) -> dict[str, ArrayRecord]:
    """Return the choices of a server's message by name; none unless it has exactly one set of them."""
    families: defaultdict[object, dict[str, ArrayRecord]] = defaultdict(dict)
    for name, record in content.array_records.items():
        if number := _number_in(name):
            shapes = frozenset((key, tuple(array.shape)) for key, array in record.items())
            families[name.removesuffix(number), shapes][name] = record
    found = [family for family in families.values() if len(family) > 1]
    return found[0] if len(found) == 1 else {}


def label_name(content: RecordDict) -> str:
    """Return the name of the entry in which the replies to a server's message say what they have chosen."""
    return str(offered(content, _LABEL_KEY) or "cluster")


def labels(reply: RecordDict, choice: str, names: Collection[str]) -> set[Label]:
    """Return the entries of a reply's metric and config records that have one of these ``names``, and name a ``choice``."""
    number = _number_in(choice)
    return {
        Label(type(record).__name__, key, name)
        for key, record in reply.items()
        if not isinstance(record, ArrayRecord) and not key.startswith("robustcomp.")
        for name, value in record.items()
        if name in names and not isinstance(value, bool) and value in (choice, number, int(number))
    }


def write(reply: RecordDict, choice: str) -> None:
    """Add the name of the chosen model to a reply."""
    reply[RECORD] = ConfigRecord({"name": choice})


def read(reply: RecordDict) -> str:
    """Return the name that `write` has added; empty if there is none."""
    name = reply.config_records.get(RECORD, ConfigRecord()).get("name")
    return name if isinstance(name, str) else ""


def _number_in(name: str) -> str:
    return name[len(name.rstrip(string.digits)) :]

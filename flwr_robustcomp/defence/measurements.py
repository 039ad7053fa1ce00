"""The defence's `Measurements` for the monitor, and its lines in the log. They change no weight."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from flwr_robustcomp.errors import printable

LOG = logging.getLogger("flwr")
"""The logger that Flower has too, so that a server writes one log."""

ROOT = -1
"""What a finding about the server's root has in place of a node id."""


class Notice(NamedTuple):
    """A line for the log, which a run prints once for each topic."""

    topic: str
    text: str
    level: int = logging.WARNING


def log_new(notices: Iterable[Notice], logged: set[str]) -> None:
    """Log the first notice on each topic that is not yet among the ``logged`` ones, and add it to them."""
    for topic, text, level in notices:
        if topic not in logged:
            logged.add(topic)
            LOG.log(level, "%s", text)


def node_label(node: int, names: Mapping[int, str] | None) -> str:
    """Return a node's display name from ``names``, or else its id."""
    if node == ROOT:
        return "the root"
    return printable(names[node]) if names and node in names else str(node)


def listed(items: Sequence[str], most: int = 8) -> str:
    """Join the first ``most`` items with commas, and append the number of omitted items."""
    return ", ".join(items[:most]) + (f", and {len(items) - most} more" if len(items) > most else "")


CLIMBS = "climbs"
"""The symptom of a node that `Response` has dropped."""

OTHER_INPUTS = "other inputs"
"""The symptom of a node that `InputScreen` has named."""

TRIGGER = "trigger"
"""The symptom of a node that `TriggerScreen` has named."""


class Symptom(NamedTuple):
    """An anomaly of one reply: its kind, the measured value over the usual one, and the array that it is in."""

    kind: str
    ratio: float = 0.0
    array: str = ""
    detail: str = ""  # the error of a root that fails, or the stage that holds the update back
    since: int | None = None  # the first round, if a stage has followed the node since then
    share: float | None = None  # of the weight that FedAvg would give the update, if the defence holds it back


@dataclass
class Measurements:
    """What the stages have seen of a round's nodes, beyond its report. Each stage adds to them in `Stage.add_to_report`."""

    agreement: Mapping[int, float] = field(default_factory=dict)  # each node's mean cosine with the majority, if known
    symptoms: dict[int, Symptom] = field(default_factory=dict)  # by node id
    excused: set[int] = field(default_factory=set)  # the nodes that a stage has dropped for a cause that is no symptom
    new_sites: Collection[int] = ()  # the nodes whose updates have been overlong from the first, as a new site's are
    silenced: Mapping[str, Sequence[int]] = field(default_factory=dict)  # unchanged arrays, and who trained them
    sizes: Mapping[int, float] | None = None  # as counted, if stages have made the report's weights differ from them
    heard_root: bool = False
    root_symptom: Symptom | None = None
    notices: list[Notice] = field(default_factory=list)  # for the log

"""The defence's lines in the log, and the names of nodes in them."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from flwr_robustcomp.errors import printable

__all__ = ["LOG", "ROOT", "Notice", "listed", "log_new", "node_label"]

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

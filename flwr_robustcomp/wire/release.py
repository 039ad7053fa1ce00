"""How a server asks a node which release it runs, and the node's answer. Releases before 0.3.0 give none."""

from __future__ import annotations

import re

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.wire import offer

__all__ = ["KEY", "RECORD", "answer", "is_asked", "is_older"]

KEY = "robustcomp.tell-release"
"""The question: true in any ConfigRecord of a training message."""

RECORD = "robustcomp.release"
"""Name of the ConfigRecord with the answer, under ``version``."""

_NUMBERS = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.([0-9]{1,6})")


def is_asked(content: RecordDict) -> bool:
    """Whether a server's message has the question."""
    return offer.offered(content, KEY) is True


def answer(content: RecordDict) -> None:
    """Name this release in a reply, in place."""
    content[RECORD] = ConfigRecord({"version": __version__})


def is_older(content: RecordDict) -> bool:
    """Whether a foreign reply to the question has no answer, or names an older release than this one."""
    if (record := content.get(RECORD)) is None:
        return True
    theirs = _numbers(record.get("version")) if isinstance(record, ConfigRecord) else ()
    return bool(theirs) and theirs < _numbers(__version__)


def _numbers(version: object) -> tuple[int, ...]:
    found = _NUMBERS.match(version) if isinstance(version, str) else None
    return tuple(map(int, found.groups())) if found else ()

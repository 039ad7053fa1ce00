"""The version handshake: a server asks which release of this package a node runs. Releases before 0.3.0 do not answer."""

from __future__ import annotations

import re

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.wire import offer

__all__ = ["KEY", "RECORD", "answer", "is_asked", "is_older"]

KEY = "robustcomp.tell-release"
"""The config key that the server sets to true, in any ConfigRecord of a request, to ask for the node's package version."""

RECORD = "robustcomp.release"
"""Name of the ConfigRecord in which a node reports its release of this package, under ``version``."""

_NUMBERS = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.([0-9]{1,6})")


def is_asked(content: RecordDict) -> bool:
    """Whether the server's message asks for the node's release of this package."""
    return offer.offered(content, KEY) is True


def answer(content: RecordDict) -> None:
    """Add this package's version to a reply, in place."""
    content[RECORD] = ConfigRecord({"version": __version__})


def is_older(content: RecordDict) -> bool:
    """Whether a reply reports an older version of this package than ours, or none although the server asked for it."""
    if (record := content.get(RECORD)) is None:
        return True
    theirs = _numbers(record.get("version")) if isinstance(record, ConfigRecord) else ()
    return bool(theirs) and theirs < _numbers(__version__)


def _numbers(version: object) -> tuple[int, ...]:
    match = _NUMBERS.match(version) if isinstance(version, str) else None
    return tuple(map(int, match.groups())) if match else ()

"""The version handshake: a server asks which release of this package a node runs, and refuses one that is too old."""

from __future__ import annotations

import re

from flwr.app import RecordDict

from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import offer
from flwr_robustcomp.wire.flower.containers import config_in, config_of

KEY = "robustcomp.tell-release"
"""The config key that the server sets to true, in any ConfigRecord of a request, to ask for the node's package version."""

RECORD = "robustcomp.release"
"""Name of the ConfigRecord in which a node reports its release of this package, under ``version``."""

OLDEST = "0.10.0"
"""The oldest release that this one trains with."""

_NUMBERS = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.([0-9]{1,6})")


def is_asked(content: RecordDict) -> bool:
    """Whether the server's message asks for the node's release of this package."""
    return offer.offered(content, KEY) is True


def answer(content: RecordDict) -> None:
    """Add this package's version to a reply, in place."""
    content[RECORD] = config_of({"version": __version__})


def is_older(content: RecordDict) -> bool:
    """Whether a reply reports an older version of this package than ours, or none although the server asked for it."""
    return RECORD not in content or () < _reported(content) < _numbers(__version__)


def is_too_old(content: RecordDict) -> bool:
    """Whether a reply reports a release before `OLDEST`."""
    return () < _reported(content) < _numbers(OLDEST)


def check_node(content: RecordDict) -> None:
    """Raise `WireError` if a reply reports a release before `OLDEST`."""
    if is_too_old(content):
        theirs = ".".join(map(str, _reported(content)))
        raise WireError(
            f"it runs flwr_robustcomp {theirs}, and the server's {__version__} needs {OLDEST} or later: upgrade the node"
        )


def _reported(content: RecordDict) -> tuple[int, ...]:
    return _numbers(config_in(content, RECORD).get("version"))


def _numbers(version: object) -> tuple[int, ...]:
    match = _NUMBERS.match(version) if isinstance(version, str) else None
    return tuple(map(int, match.groups())) if match else ()

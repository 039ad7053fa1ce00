"""The SuperNode's address and Flower's home folder, as seen from a ClientApp process."""

from __future__ import annotations

import functools
import os
import sys
from itertools import pairwise
from pathlib import Path

from flwr_robustcomp.wire.flower import warn_once
from flwr_robustcomp.wire.flower.callers import callers

COMMAND_MODULE = "flwr.supernode.cli.flwr_clientapp"
"""The module of the ``flwr-clientapp`` command, which a ClientApp process imports before it loads the app."""

_OPTIONS = ("--runtime-api-address", "--clientappio-api-address")
"""The option of ``flwr-clientapp`` that gives the SuperNode's address, in current and in older Flower versions."""


def is_deployed() -> bool:
    """Whether this is the ClientApp process of a SuperNode, and not a simulation."""
    return _stem(sys.argv[0] if sys.argv else "") == "flwr-clientapp" or any(callers("flwr.supernode", {"run_clientapp"}))


@functools.lru_cache(maxsize=1)
def _stem(command: str) -> str:
    return Path(command).stem


def supernode_address() -> str | None:
    """Return the address of this ClientApp process's SuperNode; None in a simulation."""
    if not is_deployed():
        return None
    address = next((value for option, value in pairwise(sys.argv) if option in _OPTIONS), None)
    if address is None:
        consequence = "a large state is slow and may get lost, unless robustcomp.state_folder is set"
        warn_once(f"flwr-clientapp {_OPTIONS[0]}", consequence)
    return address


def flower_home() -> Path:
    """Return the folder in which Flower keeps this user's files."""
    return Path(os.environ.get("FLWR_HOME") or Path.home() / ".flwr")

"""The SuperNode's address and Flower's home folder, as seen from a ClientApp process."""

from __future__ import annotations

import sys
from itertools import pairwise
from pathlib import Path

from flwr.supercore.utils import get_flwr_home

__all__ = ["COMMAND_MODULE", "flower_home", "supernode_address"]

COMMAND_MODULE = "flwr.supernode.cli.flwr_clientapp"
"""The module of the ``flwr-clientapp`` command, which a ClientApp process imports before it loads the app."""

_OPTIONS = ("--runtime-api-address", "--clientappio-api-address")
"""The option of ``flwr-clientapp`` that gives the SuperNode's address, in current and in older Flower versions."""


def supernode_address() -> str | None:
    """Return the address of this ClientApp process's SuperNode; None in a simulation."""
    if Path(sys.argv[0] if sys.argv else "").stem != "flwr-clientapp":
        return None
    return next((value for option, value in pairwise(sys.argv) if option in _OPTIONS), None)


def flower_home() -> Path:
    """Return the folder in which Flower keeps this user's files."""
    return get_flwr_home()

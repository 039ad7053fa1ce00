"""What a ClientApp's process knows of the SuperNode that it works for."""

from __future__ import annotations

import sys
from itertools import pairwise
from pathlib import Path

from flwr.supercore.utils import get_flwr_home

__all__ = ["COMMAND_MODULE", "flower_home", "supernode_address"]

COMMAND_MODULE = "flwr.supernode.cli.flwr_clientapp"
"""What that process has imported before it loads the app."""

_OPTIONS = ("--runtime-api-address", "--clientappio-api-address")
"""Of the command ``flwr-clientapp``, today and in older versions of Flower."""


def supernode_address() -> str | None:
    """Return where this process reaches its SuperNode; None in a simulation."""
    if Path(sys.argv[0] if sys.argv else "").stem != "flwr-clientapp":
        return None
    return next((value for option, value in pairwise(sys.argv) if option in _OPTIONS), None)


def flower_home() -> Path:
    """Return the folder in which Flower keeps this user's files."""
    return get_flwr_home()

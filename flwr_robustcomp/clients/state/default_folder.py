"""The state folder of a deployed node whose config names none."""

from __future__ import annotations

import contextlib
import hashlib
import platform
import time
from pathlib import Path

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp.flower import LOG
from flwr_robustcomp.flower.supernode import flower_home, supernode_address

__all__ = ["SMALLEST", "clean_up", "count_loss", "default_folder"]

SMALLEST = 1 << 20
"""Bytes from which a record goes into a file. Flower copies smaller ones in no time."""

_LOSSES = "robustcomp.folder-losses"
"""Name of the ConfigRecord that counts the messages in a row whose files were gone."""

_MOST_LOSSES = 2

_ABANDONED = 7 * 24 * 3600
"""Seconds after which the files of another SuperNode are removed."""


def default_folder(state: RecordDict) -> Path | None:
    """Return this SuperNode's own folder; None in a simulation, and where files have not lasted.

    Its name follows from the SuperNode's address, which no other running one has, and which usually outlasts a restart.
    """
    if (address := supernode_address()) is None or _losses(state) >= _MOST_LOSSES:
        return None
    try:
        home = flower_home().absolute()
    except RuntimeError:  # a user without a home
        return None
    return home / "robustcomp-state" / hashlib.sha256(f"{platform.node()} {address}".encode()).hexdigest()[:16]


def count_loss(state: RecordDict, *, lost: bool) -> None:
    """Take down whether the files that a state names were gone, as they are where each message gets a new container."""
    if not lost:
        state.pop(_LOSSES, None)
        return
    state[_LOSSES] = ConfigRecord({"count": _losses(state) + 1})
    if _losses(state) == _MOST_LOSSES:
        LOG.warning("Files do not last on this node, so Flower keeps its vectors from now on. Set robustcomp.state_folder")


def _losses(state: RecordDict) -> int:
    count = state.config_records.get(_LOSSES, ConfigRecord()).get("count")
    return count if isinstance(count, int) else 0


def clean_up(folder: Path, node_id: int) -> None:
    """Remove the files of this SuperNode's former ids and addresses, and those that other SuperNodes have abandoned."""
    for path in folder.parent.glob("*/*robustcomp-*"):  # half written ones, too
        with contextlib.suppress(OSError):
            former = (path.parent == folder) != path.name.startswith(f"robustcomp-{node_id}-")
            if former or time.time() - path.stat().st_mtime > _ABANDONED:
                path.unlink()

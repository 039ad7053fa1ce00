"""The default folder for a deployed node's state files, used if its node config sets none."""

from __future__ import annotations

import contextlib
import hashlib
import platform
import time
from pathlib import Path

from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp._internal.files import make_private
from flwr_robustcomp.clients.state.expiry import ABANDONED
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.supernode import flower_home, supernode_address

__all__ = ["SMALLEST", "clean_up", "count_loss", "default_folder", "protect"]

SMALLEST = 1 << 20
"""State records of at least this many bytes are stored as files in the default folder; Flower copies smaller ones quickly."""

_LOSSES = "robustcomp.folder-losses"
"""Name of the ConfigRecord that counts consecutive messages for which the node's state files were missing."""

_MOST_LOSSES = 2


def default_folder(state: RecordDict) -> Path | None:
    """Return this SuperNode's default state folder; None in a simulation, or if its files have repeatedly disappeared.

    The name derives from the SuperNode's address, which is unique among running SuperNodes and usually survives a restart.
    """
    if (address := supernode_address()) is None or _losses(state) >= _MOST_LOSSES:
        return None
    try:
        home = flower_home().absolute()
    except RuntimeError:  # a user without a home
        return None
    return home / "robustcomp-state" / hashlib.sha256(f"{platform.node()} {address}".encode()).hexdigest()[:16]


def protect(folder: Path) -> None:
    """Make a default folder, and the one that holds it, private if they exist."""
    make_private(folder.parent)
    make_private(folder)


def count_loss(state: RecordDict, *, lost: bool) -> None:
    """Count, in the node's state, the consecutive messages at which its state files were missing; reset unless ``lost``.

    Files go missing when, for example, each message is handled in a new container.
    """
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
    """Delete state files left by this SuperNode's earlier node ids and addresses, or abandoned by other SuperNodes."""
    for path in folder.parent.glob("*/*robustcomp-*"):  # half written ones, too
        with contextlib.suppress(OSError):
            former = (path.parent == folder) != path.name.startswith(f"robustcomp-{node_id}-")
            if former or time.time() - path.stat().st_mtime > ABANDONED:
                path.unlink()

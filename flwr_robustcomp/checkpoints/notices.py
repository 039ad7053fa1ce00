"""The line by which a rollback tells a run's records which rounds it abandons, so that they need not wait for a start."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from flwr_robustcomp._internal.files import open_own
from flwr_robustcomp.checkpoints.abandoned import root_of
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.observer import EVENTS_FILE
from flwr_robustcomp.wire.flower import LOG

__all__ = ["note_rollback", "seen_from"]


def seen_from(folder: Path, record_folders: Iterable[Path]) -> tuple[str, ...]:
    """Return paths relative to a checkpoint's folder, so that they hold if both move. One on another drive stays absolute."""
    root, paths = root_of(folder), [path.resolve() for path in record_folders]
    return tuple(os.path.relpath(path, root) if path.drive == root.drive else str(path) for path in paths)


def note_rollback(
    folder: Path, record_folders: Iterable[str], to: int, identity: str, branch: str, without: Sequence[str]
) -> None:
    """Tell each record that the run ``identity`` went back ``to`` a round, to go on as ``branch`` ``without`` some sites."""
    line = json.dumps({"event": "rollback", "round": to, "identity": identity, "branch": branch, "without": without})
    for name in record_folders:
        path = Path(os.path.normpath(root_of(folder) / name), EVENTS_FILE)
        try:
            path.stat()  # a checkpoint may name any folder, so only a record's own file is written
            with open_own(path, append=True) as file:
                file.write(f"\n{line}\n".encode())  # a killed run may have left half a line
        except (OSError, ValueError) as error:
            LOG.warning("The record counts the abandoned rounds until the next start: %s", printable(str(error), 1000))

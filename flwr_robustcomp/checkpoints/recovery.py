"""The way on from a folder whose latest checkpoint or history is damaged or gone."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, has_training
from flwr_robustcomp.checkpoints.kept import KeptRounds
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, read_snapshot
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["advising_rollback", "command_line", "newest_whole", "read_latest"]


def command_line(folder: Path, to: int | None, without: Iterable[int | str]) -> str:
    """Return the shell command that calls `roll_back` with these arguments."""
    words = ["robustcomp", "rollback", str(folder.absolute())]
    if to is not None:
        words += ["--to", str(to)]
    for node in without:
        words += ["--without", str(node)]
    return shell_command(*words)


def newest_whole(folder: Path) -> Snapshot | None:
    """Return the latest of a folder's checkpoints that can be read; None if there is none."""
    kept = KeptRounds(folder)
    for path in (folder / CHECKPOINT_FILE, *map(kept.path, reversed(kept.rounds()))):
        with contextlib.suppress(ConfigurationError):
            if (snapshot := read_snapshot(path)) is not None:
                return snapshot
    return None


@contextmanager
def advising_rollback(folder: Path) -> Iterator[None]:
    """Add to the error of a damaged file the command that goes on from the newest whole checkpoint, if there is one."""
    try:
        yield
    except ConfigurationError as error:
        snapshot = newest_whole(folder)
        if snapshot is None:
            raise
        command = command_line(folder, snapshot.round_, ())
        raise ConfigurationError(f"{error}; to go on from round {snapshot.round_}, run: {command}") from error


def read_latest(folder: Path) -> Snapshot | None:
    """Return a folder's latest checkpoint; None only if no run has trained there, else `ConfigurationError`."""
    with advising_rollback(folder):
        snapshot = read_snapshot(folder / CHECKPOINT_FILE)
        if snapshot is None and (KeptRounds(folder).rounds() or has_training(folder / HISTORY_FILE)):
            raise ConfigurationError(
                f"checkpoint must be whole, got {str(folder)!r} with a run's files but no {CHECKPOINT_FILE}: "
                "give a new run its own folder"
            )
    return snapshot

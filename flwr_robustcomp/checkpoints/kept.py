"""The earlier rounds in a checkpoint's folder: kept, recovered after damage, or abandoned by a rollback."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from flwr_robustcomp._internal.files import PRIVATE_FILE, PRIVATE_FOLDER, open_own, open_regular, replacing, sync_folder
from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, has_training
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, read_snapshot
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.strategies.observer import EVENTS_FILE
from flwr_robustcomp.wire.flower import LOG


@dataclass(frozen=True)
class KeptRounds:
    """The files ``round-N.npz`` in a checkpoint's folder. They share its history file."""

    folder: Path

    def path(self, round_: int) -> Path:
        """Return the file of a round."""
        return self.folder / f"round-{round_}.npz"

    def before(self, latest: int) -> list[int]:
        """Return the kept rounds before the ``latest``, in ascending order."""
        return [round_ for round_ in self.rounds() if round_ < latest]

    def after(self, latest: int) -> list[int]:
        """Return the kept rounds after the ``latest``, in ascending order."""
        return [round_ for round_ in self.rounds() if round_ > latest]

    def rounds(self) -> list[int]:
        """Return all kept rounds, in ascending order."""
        matches = [re.fullmatch(r"round-(0|[1-9][0-9]*)\.npz", path.name) for path in self.folder.iterdir()]
        return sorted(int(match[1]) for match in matches if match)

    def delete_after(self, latest: int) -> None:
        """Delete the rounds after the ``latest``. They must have been copied aside, and be gone before a run gets there."""
        later = self.after(latest)
        try:
            for round_ in later:
                self.path(round_).unlink()
            if later:
                sync_folder(self.folder)
        except OSError as error:
            folder = str(self.folder)
            raise ConfigurationError(f"checkpoint must be a writable folder, got {folder!r}: {error.strerror}") from error

    def thin(self, latest: int, keep: int, wanted: Sequence[int], spared: Sequence[int]) -> None:
        """Delete all but the rounds that `thinned` leaves, and the ``spared`` ones."""
        rounds = self.before(latest)
        for round_ in set(rounds).difference(thinned(rounds, latest, keep, wanted), spared):
            self.path(round_).unlink()


def earlier_snapshot(kept: KeptRounds, round_: int, latest: Snapshot, field: str) -> Snapshot:
    """Read a round before the ``latest``; `ConfigurationError` about ``field`` if it is not kept, and if it is damaged."""
    rounds = kept.before(latest.round_)
    allowed = f"one of the kept rounds ({', '.join(map(str, [*rounds, latest.round_]))})"
    if not rounds:
        allowed += "; Checkpointed(..., keep=8) keeps earlier ones"
    require(type(round_) is int and round_ in rounds, field, round_, allowed)
    snapshot = read_snapshot(kept.path(round_))
    if snapshot is None or (snapshot.round_, snapshot.run) != (round_, latest.run):
        raise damaged(kept.path(round_), ValueError("it is of another run or round"))
    return snapshot


def latest_by(rounds: Sequence[int], limit: int) -> int | None:
    """Return the latest of the ``rounds`` that is not after ``limit``; None if there is none."""
    return max((round_ for round_ in rounds if round_ <= limit), default=None)


def most_promised(keep: int, *, alarm: bool) -> int:
    """Return how many of the kept rounds may be held for printed commands. Beyond that, a command names one of those.

    Findings leave half of the places to alarms, and alarms leave two to the last good rounds.
    """
    return max(keep - 2, (keep + 1) // 2) if alarm else keep // 2


def thinned(rounds: Sequence[int], latest: int, keep: int, wanted: Sequence[int] = ()) -> list[int]:
    """Choose ``keep`` of the ascending ``rounds``: first the ``wanted``, in order, then the oldest, and some in between.

    The gaps between those grow with their age.

    Examples
    --------
    >>> thinned(range(100), latest=100, keep=2, wanted=[41])
    [0, 41]
    """
    left = list(rounds)
    nearest = dict.fromkeys(latest_by([*left, latest], round_) for round_ in (*wanted, *left[:1]))
    pinned = [round_ for round_ in nearest if round_ in left][:keep]
    while len(left) > keep:
        # The factor by which the way back from a round's successor grows if the round is gone.
        neighbours = zip([-1, *left[:-1]], left, [*left[1:], latest], strict=True)
        costs = {round_: (latest + 1 - before) / (latest + 1 - after) for before, round_, after in neighbours}
        left.remove(min((round_ for round_ in left if round_ not in pinned), key=costs.__getitem__))
    return left


def link_file(source: Path, target: Path) -> None:
    """Give a file that is never changed in place a second name, or copy it where that fails."""
    try:
        os.link(source, target)
    except OSError:
        copy_file(source, target)


def copy_file(source: Path, target: Path) -> None:
    """Copy a file atomically and durably."""
    with open_regular(source) as reader, replacing(target, mode=PRIVATE_FILE) as writer:
        shutil.copyfileobj(reader, writer)
        writer.flush()
        os.fsync(writer.fileno())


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


_UNFINISHED = "abandoned.part"


def copy_aside(folder: Path, latest: Path, further: Iterable[Path]) -> Path:
    """Copy a folder's history, ``latest`` checkpoint and ``further`` files to a new subfolder, and return that.

    Files that are gone are passed over. The subfolder gets its name once it is whole.

    Raises `ConfigurationError` if it cannot be written; the folder is then as it was.
    """
    names = (folder / f"abandoned-{number}" for number in itertools.count(1))
    aside = next(name for name in names if not name.exists())
    copy = folder / _UNFINISHED
    shutil.rmtree(copy, ignore_errors=True)  # a crash has left it
    try:
        copy.mkdir(PRIVATE_FOLDER)
        if (folder / HISTORY_FILE).exists():
            copy_file(folder / HISTORY_FILE, copy / HISTORY_FILE)  # the only file that changes in place
        for name, path in ({CHECKPOINT_FILE: latest} | {path.name: path for path in further}).items():
            if path.exists():
                link_file(path, copy / name)
        sync_folder(copy)
        copy = copy.replace(aside)
        sync_folder(folder)
    except OSError as error:
        shutil.rmtree(copy, ignore_errors=True)
        raise ConfigurationError(f"folder must be writable, got {str(folder)!r}: {error.strerror}") from error
    return aside


def root_of(folder: Path) -> Path:
    """Return the resolved folder in which a run began: ``folder`` itself, unless that holds abandoned rounds."""
    root = folder.resolve()
    while re.fullmatch("abandoned-[0-9]+", root.name) and any(root.parent.glob("checkpoint.*")):
        root = root.parent
    return root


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

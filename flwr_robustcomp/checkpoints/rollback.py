"""`roll_back`, which sets a stopped run's checkpoint back to an earlier round, and leaves nodes out of the coming ones."""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from flwr.app import ConfigRecord, RecordDict
from pydantic import BaseModel, NonNegativeInt

from flwr_robustcomp._internal.files import sync_folder
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, read_history
from flwr_robustcomp.checkpoints.kept import KeptRounds, copy_file, link_file
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, read_snapshot, write_snapshot
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.roster import node_key
from flwr_robustcomp.strategies.flower.stateful import SPENT_RECORD

__all__ = ["Position", "Rollback", "command_line", "roll_back"]

_RECORD = "rollback"


class Rollback(BaseModel, frozen=True):
    """What `roll_back` leaves in a checkpoint: the nodes that stay out and, until the next round, the last abandoned one."""

    without: tuple[str, ...] = ()
    abandoned: NonNegativeInt | None = None

    @classmethod
    def of(cls, snapshot: Snapshot, path: Path) -> Rollback:
        """Read it from the snapshot of a file; raise `ConfigurationError` if it is damaged."""
        if _RECORD not in snapshot.records:
            return cls()
        try:
            return cls.model_validate_json(str(snapshot.records[_RECORD][_RECORD]["json"]))
        except (KeyError, ValueError) as error:
            raise damaged(path, error) from error

    def records(self) -> dict[str, RecordDict]:
        """Return it as records of a snapshot."""
        return {_RECORD: RecordDict({_RECORD: ConfigRecord({"json": self.model_dump_json()})})}


class Position(NamedTuple):
    """The round after which a run goes on, the earlier ones that it keeps, who stays out, and where abandoned rounds went."""

    round_: int
    kept: list[int]
    without: tuple[str, ...]
    abandoned: Path | None = None


def roll_back(
    folder: str | Path, to: int | None = None, *, without: Collection[int | str] = (), readmit: Collection[int | str] = ()
) -> Position:
    """Prepare the folder of a stopped `Checkpointed` run, so that its next ``start`` goes on from an earlier round.

    Parameters
    ----------
    folder : str or Path
        The checkpoint's folder. Without further arguments it is only read.
    to : int, optional
        One of the rounds that it keeps; by default the latest. All state goes back to that round, except spent privacy.
    without, readmit : collection of int or str
        Nodes to leave out from now on, and to let in again, named as in a roster.

    Raises
    ------
    ConfigurationError
        If the round is not kept, a file is damaged or cannot be written, or a run is using the folder.

    Notes
    -----
    The abandoned rounds move to ``abandoned-N`` in the folder, which is a checkpoint's folder itself. The run's checkpoint is
    replaced last, and atomically. So after a crash the run is either where it was, or rolled back.

    Examples
    --------
    >>> from flwr_robustcomp.checkpoints import roll_back
    >>> def take_back():
    ...     return roll_back("checkpoints", to=19, without=["partition-3"]).abandoned
    """
    folder = user_path(folder)
    path = folder / CHECKPOINT_FILE
    require(path.is_file(), "folder", str(folder), f"one that Checkpointed has written to ({CHECKPOINT_FILE})")
    if to is None and not without and not readmit:
        return _position(_read(path), path)
    with locked(folder):
        latest = _read(path)
        before = Rollback.of(latest, path)
        rollback = Rollback(without=_left_out(before.without, without, readmit), abandoned=before.abandoned)
        snapshot = latest
        abandoned = None
        if to is not None and to != latest.round_:
            snapshot = _with_spent_privacy(_earlier(KeptRounds(folder), to, latest), latest)
            rollback = Rollback(without=rollback.without, abandoned=before.abandoned or latest.round_)
            abandoned = _set_aside(KeptRounds(folder), to, latest.round_)
        snapshot = replace(snapshot, records=snapshot.records | rollback.records())
        write_snapshot(path, snapshot)
        return _position(snapshot, path)._replace(abandoned=abandoned)


def command_line(folder: Path, to: int | None, without: Iterable[int | str]) -> str:
    """Return the shell command that calls `roll_back` with these arguments."""
    words = ["robustcomp", "rollback", str(folder.absolute())]
    if to is not None:
        words += ["--to", str(to)]
    for node in without:
        words += ["--without", str(node)]
    return shlex.join(words)


def _read(path: Path) -> Snapshot:
    snapshot = read_snapshot(path)
    if snapshot is None or "strategy" not in snapshot.records:
        raise damaged(path, ValueError("it holds no strategy"))
    if isinstance(snapshot.settings, str):  # writing it anew would lose what marks its release
        raise ConfigurationError(f"checkpoint must be newer than release {snapshot.settings}: resume it for a round first")
    return snapshot


def _position(snapshot: Snapshot, path: Path) -> Position:
    return Position(snapshot.round_, KeptRounds(path.parent).before(snapshot.round_), Rollback.of(snapshot, path).without)


def _left_out(before: Collection[str], without: Collection[int | str], readmit: Collection[int | str]) -> tuple[str, ...]:
    keys = {*before, *_keys("without", without)}
    for key in _keys("readmit", readmit):
        require(key in before, "readmit", key, f"a node that is left out ({', '.join(before) or 'none is'})")
        keys.discard(key)
    return tuple(sorted(keys))


def _keys(field: str, nodes: Collection[int | str]) -> list[str]:
    require(not isinstance(nodes, int | str), field, nodes, "a list of nodes")
    return [str(node_key(node, field)) for node in nodes]


def _earlier(kept: KeptRounds, to: int, latest: Snapshot) -> Snapshot:
    rounds = kept.before(latest.round_)
    allowed = f"one of the kept rounds ({', '.join(map(str, [*rounds, latest.round_]))})"
    if not rounds:
        allowed += "; Checkpointed(..., keep=8) keeps earlier ones"
    require(type(to) is int and to in rounds, "to", to, allowed)
    snapshot = _read(kept.path(to))
    if (snapshot.round_, snapshot.run) != (to, latest.run):
        raise damaged(kept.path(to), ValueError("it is of another run or round"))
    read_history(kept.folder / HISTORY_FILE, snapshot.history)  # its checksum ties the file to this run
    return snapshot


def _with_spent_privacy(earlier: Snapshot, latest: Snapshot) -> Snapshot:
    """Carry the server's accountant and the simulated nodes' counts over, in place: the abandoned models were published."""
    from flwr_robustcomp.clients.mods.local_privacy import LocalPrivacy  # noqa: PLC0415 - a server does not need it

    if SPENT_RECORD in latest.records["strategy"]:
        earlier.records["strategy"][SPENT_RECORD] = latest.records["strategy"][SPENT_RECORD]
    for node, state in latest.nodes.items():
        if LocalPrivacy.record in state:
            earlier.nodes.setdefault(node, RecordDict())[LocalPrivacy.record] = state[LocalPrivacy.record]
    return earlier


def _set_aside(kept: KeptRounds, to: int, latest: int) -> Path:
    """Make a new checkpoint folder of the rounds after ``to``, and return it."""
    names = (kept.folder / f"abandoned-{number}" for number in itertools.count(1))
    aside = KeptRounds(next(folder for folder in names if not folder.exists()))
    try:
        aside.folder.mkdir()
        copy_file(kept.folder / HISTORY_FILE, aside.folder / HISTORY_FILE)
        link_file(kept.folder / CHECKPOINT_FILE, aside.folder / CHECKPOINT_FILE)
        for round_ in kept.before(latest + 1):
            if round_ > to:
                kept.path(round_).replace(aside.path(round_))
        sync_folder(aside.folder)
    except OSError as error:
        raise ConfigurationError(f"folder must be writable, got {str(kept.folder)!r}: {error.strerror}") from error
    return aside.folder

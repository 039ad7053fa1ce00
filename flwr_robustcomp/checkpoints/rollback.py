"""`roll_back`, which sets a stopped run's checkpoint back to an earlier round, and leaves nodes out of the coming ones."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, NamedTuple

from flwr.app import ConfigRecord, RecordDict
from pydantic import BaseModel, Field, NonNegativeInt

from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.abandoned import copy_aside
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, read_history
from flwr_robustcomp.checkpoints.kept import KeptRounds
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, read_snapshot, write_snapshot
from flwr_robustcomp.checkpoints.spending import carry_spending, ledger_path
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.roster import node_key
from flwr_robustcomp.strategies.nodes.exclusion import KnownNodes
from flwr_robustcomp.strategies.report import listed

__all__ = ["Position", "Rollback", "amend", "command_line", "roll_back"]

_RECORD = "rollback"
_MOST_LISTED = 50

Alias = Annotated[str, Field(min_length=1)]


class Rollback(BaseModel, frozen=True):
    """The part of a checkpoint that `roll_back` reads and writes. It does not go back with the rest."""

    without: tuple[str, ...] = ()  # the keys of the nodes that stay out
    abandoned: NonNegativeInt | None = None  # the last abandoned round, until the next checkpoint
    branch: str = ""  # drawn anew by each rollback, so that nodes can tell that their state is of abandoned rounds
    known: dict[int, tuple[Alias, ...]] = {}  # see `KnownNodes`; empty up to format 7
    promised: tuple[NonNegativeInt, ...] = ()  # the rounds that printed commands name, which stay kept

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
        If the round is not kept, the run has never had such a node, a file is damaged or cannot be written, or a run is using
        the folder.

    Notes
    -----
    The abandoned rounds move to ``abandoned-N`` in the folder, which is a checkpoint's folder itself. They are copied there
    first, and then the run's checkpoint is replaced atomically. So after a crash or on a full disk the run is either where it
    was, with all its kept rounds, or rolled back. A crash can leave a spare copy.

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
        latest = _read(path)
        return _position(latest.round_, Rollback.of(latest, path), path)
    with locked(folder):
        latest = _read(path)
        before = Rollback.of(latest, path)
        rollback = before.model_copy(update={"without": _left_out(before, without, readmit)})
        if to is not None:  # also the latest round, since the nodes may have trained in later ones that were not saved
            promised = tuple(round_ for round_ in before.promised if round_ < to)
            rollback = rollback.model_copy(update={"branch": f"{secret_seed():x}", "promised": promised})
        if to is None or to == latest.round_:
            _write(path, latest, rollback)
            return _position(latest.round_, rollback, path)
        earlier = _earlier(KeptRounds(folder), to, latest)
        carry_spending(earlier, latest)
        rollback = rollback.model_copy(update={"abandoned": before.abandoned or latest.round_})
        aside = _go_back(path, latest.round_, earlier, rollback)
        return _position(to, rollback, path)._replace(abandoned=aside)


def amend(path: Path, rollback: Rollback) -> None:
    """Replace this part of a running run's checkpoint, so that `roll_back` sees it before the next save."""
    snapshot = read_snapshot(path)
    if snapshot is not None and not isinstance(snapshot.settings, str):  # `_read` refuses the others
        _write(path, snapshot, rollback)


def command_line(folder: Path, to: int | None, without: Iterable[int | str]) -> str:
    """Return the shell command that calls `roll_back` with these arguments."""
    words = ["robustcomp", "rollback", str(folder.absolute())]
    if to is not None:
        words += ["--to", str(to)]
    for node in without:
        words += ["--without", str(node)]
    return shell_command(*words)


def _read(path: Path) -> Snapshot:
    snapshot = read_snapshot(path)
    if snapshot is None or "strategy" not in snapshot.records:
        raise damaged(path, ValueError("it holds no strategy"))
    if isinstance(snapshot.settings, str):  # writing it anew would lose what marks its release
        raise ConfigurationError(f"checkpoint must be newer than release {snapshot.settings}: resume it for a round first")
    return snapshot


def _write(path: Path, snapshot: Snapshot, rollback: Rollback) -> None:
    write_snapshot(path, replace(snapshot, records=snapshot.records | rollback.records()))


def _position(round_: int, rollback: Rollback, path: Path) -> Position:
    return Position(round_, KeptRounds(path.parent).before(round_), rollback.without)


def _left_out(before: Rollback, without: Collection[int | str], readmit: Collection[int | str]) -> tuple[str, ...]:
    keys = set(before.without)
    for key in _keys("without", without):
        if key not in keys:
            _check_known(key, before.known)
        keys.add(key)
    for key in _keys("readmit", readmit):
        require(key in before.without, "readmit", key, f"a node that is left out ({', '.join(before.without) or 'none is'})")
        keys.discard(key)
    return tuple(sorted(keys))


def _check_known(key: str, known: KnownNodes) -> None:
    """Refuse a key that no node of the run has had. A checkpoint of an earlier release knows no nodes, and takes any key."""
    keys_by_node = [[str(node), *aliases] for node, aliases in sorted(known.items())]
    valid = [key for keys in keys_by_node for key in keys]
    if valid and key not in valid:
        nodes = listed([" = ".join(map(printable, keys)) for keys in keys_by_node], _MOST_LISTED)
        raise ConfigurationError(f"without must be a node of this run ({nodes}), got {key!r}")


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


def _go_back(path: Path, latest: int, earlier: Snapshot, rollback: Rollback) -> Path:
    """Replace the checkpoint of round ``latest`` with an earlier one; return the folder of the abandoned rounds.

    The replacement is the one step that changes the run. Those before it only add copies, and those after it only tidy up.
    """
    kept = KeptRounds(path.parent)
    files = [kept.path(round_) for round_ in kept.before(latest) if round_ > earlier.round_]
    ledger = ledger_path(kept.folder)
    if ledger.exists():  # in case the subfolder is moved elsewhere
        files.append(ledger)
    aside = copy_aside(kept.folder, files)
    try:
        _write(path, earlier, rollback)
    except BaseException:
        if _read(path).round_ == latest:  # the error may have come after the replacement
            shutil.rmtree(aside, ignore_errors=True)
        raise
    with contextlib.suppress(ConfigurationError):  # the next start deletes them otherwise
        kept.delete_after(earlier.round_)
    return aside

"""`roll_back`, which sets a stopped run's checkpoint back to an earlier round, and leaves nodes out of the coming ones."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Annotated, NamedTuple

from flwr.app import ConfigRecord, RecordDict
from pydantic import BaseModel, Field, NonNegativeInt

from flwr_robustcomp._internal.files import make_private
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, Mark, read_history
from flwr_robustcomp.checkpoints.kept import KeptRounds, copy_aside, earlier_snapshot, newest_whole, note_rollback, read_latest
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, read_snapshot, write_snapshot
from flwr_robustcomp.checkpoints.spending import carry_spending, ledger_path
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.roster import node_key
from flwr_robustcomp.strategies.nodes.directory import Exclusion, KnownSites
from flwr_robustcomp.wire.flower import LOG

_RECORD = "rollback"

Alias = Annotated[str, Field(min_length=1)]


class Rollback(BaseModel, frozen=True):
    """The part of a checkpoint that `roll_back` reads and writes. It does not go back with the rest."""

    without: tuple[str, ...] = ()  # the keys of the nodes that stay out
    abandoned: NonNegativeInt | None = None  # the last abandoned round, until the next checkpoint
    branch: str = ""  # drawn anew by each rollback, so that nodes can tell that their state is of abandoned rounds
    known: dict[int, tuple[Alias, ...]] = {}  # the aliases of `KnownSites`
    names: dict[int, str] = {}  # and its names
    promised: tuple[NonNegativeInt, ...] = ()  # the rounds that printed commands name, which stay kept
    identity: str = ""  # by which a `Recorder` finds the run: its origin, and after a rollback a dot and the branch
    former_identity: str | None = None  # see `RunId`
    record_folders: tuple[str, ...] = ()  # those of the run's `Recorder`, as `seen_from` gives them

    @property
    def origin(self) -> str:
        """The part of the identity that all branches of a run share."""
        return self.identity.partition(".")[0]

    def exclusion(self) -> Exclusion:
        """Return the nodes that stay out, among the known sites."""
        return Exclusion(self.without, KnownSites(self.known, self.names))

    def knowing(self, sites: KnownSites) -> Rollback:
        """Return it with these known sites."""
        return self.model_copy(update={"known": dict(sites.aliases), "names": dict(sites.names)})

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
    without: tuple[str, ...]  # the roster's names, or else keys
    abandoned: Path | None = None
    lost_metrics: bool = False  # whether the history file was damaged, so that the run goes on without it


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
        With it, the latest checkpoint and the history may be damaged or gone.
    without, readmit : collection of int or str
        Nodes to leave out from now on, and to let in again: each by its name in the roster, or by a key as a roster has it.

    Raises
    ------
    ConfigurationError
        If the round is not kept, the run has never had such a node, that round's file is damaged, a file cannot be written, or
        a run is using the folder.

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
    is_used = path.is_file() or (folder.is_dir() and bool(KeptRounds(folder).rounds()))
    require(is_used, "folder", str(folder), f"one that Checkpointed has written to ({CHECKPOINT_FILE})")
    if to is None and not without and not readmit:
        latest = _checked(read_latest(folder), path)
        return _position(latest.round_, Rollback.of(latest, path), path)
    with locked(folder):
        latest, is_whole = _latest(folder, may_be_damaged=to is not None)
        before = Rollback.of(latest, path)
        rollback = before.model_copy(update={"without": _left_out(before, without, readmit)})
        if to is None:
            _write(path, latest, rollback)
            return _position(latest.round_, rollback, path)
        # Also for the latest round, since the nodes may have trained in later ones that were not saved.
        promised = tuple(round_ for round_ in before.promised if round_ < to)
        rollback = rollback.model_copy(update={"branch": f"{secret_seed():x}", "promised": promised})
        kept = KeptRounds(folder)
        earlier = latest if to == latest.round_ else _checked(earlier_snapshot(kept, to, latest, "to"), kept.path(to))
        has_metrics = _has_metrics(earlier, before.origin, folder)
        if earlier is latest and is_whole and has_metrics:
            _write(path, latest, rollback)
            note_rollback(folder, before.record_folders, to, before.identity, rollback.identity, rollback.exclusion().labels)
            return _position(to, rollback, path)
        carry_spending(earlier, latest)
        last_round = latest.round_ if is_whole else latest.round_ + 1
        rollback = _branched(rollback, last_round)
        aside = _go_back(path, earlier if has_metrics else replace(earlier, history=Mark()), rollback)
        note_rollback(folder, before.record_folders, to, before.identity, rollback.identity, rollback.exclusion().labels)
        return _position(to, rollback, path)._replace(abandoned=aside, lost_metrics=not has_metrics)


def _latest(folder: Path, *, may_be_damaged: bool) -> tuple[Snapshot, bool]:
    """Return the newest checkpoint that can be read, and whether it is the latest one."""
    path = folder / CHECKPOINT_FILE
    try:
        snapshot = read_latest(folder)
    except ConfigurationError:
        if not may_be_damaged or (snapshot := newest_whole(folder)) is None:
            raise
        return _checked(snapshot, path), False
    return _checked(snapshot, path), True


def _branched(rollback: Rollback, last_round: int) -> Rollback:
    """Return the state of a run that abandons its rounds up to ``last_round``. It gets a record of its own."""
    former = rollback.identity if rollback.abandoned is None else rollback.former_identity
    identity = f"{rollback.origin}.{rollback.branch}" if rollback.origin else ""
    changes = {"abandoned": rollback.abandoned or last_round, "identity": identity, "former_identity": former}
    return rollback.model_copy(update=changes)


def tidy_up(folder: Path, round_: int, rollback: Rollback) -> None:
    """Prepare a folder whose run goes on after a round: make its files private, and move later kept rounds out of the way."""
    kept = KeptRounds(folder)
    for path in (folder / CHECKPOINT_FILE, folder / HISTORY_FILE, ledger_path(folder), *map(kept.path, kept.rounds())):
        make_private(path)
    later = [kept.path(number) for number in kept.after(round_)]
    if later and rollback.abandoned is None:  # else a rollback has copied them, and was cut short
        aside = copy_aside(folder, later[-1], [*later[:-1], ledger_path(folder)])
        LOG.warning("The kept rounds after round %d have moved to %s", round_, aside)
    kept.delete_after(round_)


def amend(path: Path, rollback: Rollback) -> None:
    """Replace this part of a running run's checkpoint, so that `roll_back` sees it before the next save."""
    snapshot = read_snapshot(path)
    if snapshot is not None and not isinstance(snapshot.settings, str):  # `_checked` refuses the others
        _write(path, snapshot, rollback)


def _checked(snapshot: Snapshot | None, path: Path) -> Snapshot:
    if snapshot is None or "strategy" not in snapshot.records:
        raise damaged(path, ValueError("it holds no strategy"))
    if isinstance(snapshot.settings, str):  # writing it anew would lose what marks its release
        raise ConfigurationError(f"checkpoint must be newer than release {snapshot.settings}: resume it for a round first")
    return snapshot


def _write(path: Path, snapshot: Snapshot, rollback: Rollback) -> None:
    write_snapshot(path, replace(snapshot, records=snapshot.records | rollback.records()))


def _position(round_: int, rollback: Rollback, path: Path) -> Position:
    return Position(round_, KeptRounds(path.parent).before(round_), rollback.exclusion().labels)


def _left_out(before: Rollback, without: Collection[int | str], readmit: Collection[int | str]) -> tuple[str, ...]:
    for field, words in (("without", without), ("readmit", readmit)):
        require(not isinstance(words, int | str), field, words, "a list of nodes")
    exclusion = before.exclusion()
    sites = exclusion.sites
    keys = {*exclusion.keys, *(sites.find(word, "without") for word in without if str(word) not in before.without)}
    for word in readmit:
        wanted = node_key(word) if str(word) in before.without else sites.find(word, "readmit")
        nodes = sites.matching(wanted)
        readmitted = {key for key in exclusion.keys if key == wanted or frozenset() < sites.matching(key) <= nodes}
        allowed = f"a node that is left out ({', '.join(exclusion.labels) or 'none is'})"
        require(bool(readmitted), "readmit", str(word), allowed)
        keys -= readmitted
    return tuple(sorted(map(str, keys)))


def _has_metrics(snapshot: Snapshot, origin: str, folder: Path) -> bool:
    """Whether the history file has a checkpoint's rounds. If not, only the same ``origin`` shows that it is this run's."""
    try:
        read_history(folder / HISTORY_FILE, snapshot.history)
    except ConfigurationError:
        if not origin or Rollback.of(snapshot, folder).origin != origin:
            raise
        return False
    return True


def _go_back(path: Path, earlier: Snapshot, rollback: Rollback) -> Path:
    """Replace the latest checkpoint with an earlier one; return the folder of the abandoned rounds.

    The replacement is the one step that changes the run. Those before it only add copies, and those after it only tidy up.
    """
    kept = KeptRounds(path.parent)
    files = [kept.path(round_) for round_ in kept.after(earlier.round_)]
    aside = copy_aside(kept.folder, path, [*files, ledger_path(kept.folder)])  # the ledger, in case the subfolder is moved
    try:
        _write(path, earlier, rollback)
    except BaseException:
        if not _is_written(path, rollback):  # the error may have come after the replacement
            shutil.rmtree(aside, ignore_errors=True)
        raise
    with contextlib.suppress(ConfigurationError):  # the next start deletes them otherwise
        kept.delete_after(earlier.round_)
    return aside


def _is_written(path: Path, rollback: Rollback) -> bool:
    snapshot = newest_whole(path.parent)
    return snapshot is not None and Rollback.of(snapshot, path) == rollback

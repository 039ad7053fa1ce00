"""`KeptRounds`, the checkpoints of earlier rounds that a run can go back to."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr_robustcomp._internal.files import PRIVATE_FILE, open_regular, replacing, sync_folder
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.snapshot import Snapshot, read_snapshot
from flwr_robustcomp.errors import ConfigurationError, require

__all__ = ["KeptRounds", "copy_file", "earlier_snapshot", "latest_by", "link_file", "most_promised", "thinned"]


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

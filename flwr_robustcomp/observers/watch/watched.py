"""Incremental reading of a folder of records while runs append to it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from flwr_robustcomp._internal.files import open_regular
from flwr_robustcomp.component import described
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.records.course import Milestone, milestones
from flwr_robustcomp.observers.records.curves import CELLS_FILE, ROUNDS_FILE, read_cells
from flwr_robustcomp.observers.records.record import LONGEST, RoundRecord, decoded
from flwr_robustcomp.observers.records.schema import CellLine, RoundLine

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["Watched", "WatchedRun"]


@dataclass
class WatchedRun:
    """The records of one run so far.

    ``key`` is the run's id, and ``line`` its entry in ``cells.jsonl``, the folder's list of runs and their settings; None if it
    has no entry. ``rounds`` maps each round's number to its most recently written record.
    """

    key: str
    line: CellLine | None = None
    rounds: dict[int, RoundRecord] = field(default_factory=dict)

    @property
    def records(self) -> list[RoundRecord]:
        """The round records in ascending order."""
        return [self.rounds[t] for t in sorted(self.rounds)]

    @property
    def scenario(self) -> Scenario | None:
        """The simulated scenario; None for a deployment, or if this version cannot parse it."""
        if self.line is None or self.line.deployment is not None:
            return None
        from flwr_robustcomp.simulations.scenario import Scenario  # noqa: PLC0415 - only a simulated run needs the simulator

        try:
            return Scenario.parse(self.line.scenario)
        except ConfigurationError:
            return None

    @property
    def name(self) -> str:
        """A display name: a `Recorder`'s name, or a simulation's strategy, compressor, attack and seed, or the run key."""
        if self.line is not None and self.line.deployment is not None:
            return self.line.shown_name
        if (scenario := self.scenario) is None:
            return self.key
        attack = f"{scenario.byzantine} x {described(scenario.attack)}" if scenario.byzantine else "no attack"
        return f"{described(scenario.strategy)}, {described(scenario.compressor)}, {attack}, seed {scenario.seed}"

    @property
    def metric(self) -> str:
        """The name of the run's main metric; "accuracy" if the index does not give one."""
        return "accuracy" if self.line is None or self.line.problem is None else self.line.problem.metric

    @property
    def milestones(self) -> list[Milestone]:
        """The best round so far, and the rollbacks."""
        better = "higher" if self.line is None or self.line.problem is None else self.line.problem.better
        return milestones(self.records, self.metric, better)

    @property
    def total(self) -> int | None:
        """The planned number of rounds; None for a deployment, which does not record it."""
        return None if self.scenario is None else self.scenario.rounds


class Watched:
    """Tails a folder that `robustcomp run`, `compare` or a `Recorder` writes to.

    Raises `ConfigurationError` if the folder has no record yet.

    Attributes
    ----------
    runs : dict of str to WatchedRun
        The runs by key, in the order in which they began.
    version : int
        The number of lines read, by which a caller can detect changes.
    skipped : int
        The number of invalid lines.
    """

    _inode: int | None = None

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        exists = (folder / ROUNDS_FILE).is_file()
        require(exists, "folder", str(folder), f"one that a run writes its record to ({ROUNDS_FILE}); start the run first")
        self._forget()
        self.update()

    def _forget(self) -> None:
        self.runs: dict[str, WatchedRun] = {}
        self.version = self.skipped = 0
        self._read = 0
        self._latest: str | None = None
        self._index_size = -1

    @property
    def latest(self) -> WatchedRun | None:
        """The run that recorded the most recent round."""
        return None if self._latest is None else self.runs[self._latest]

    @property
    def age(self) -> float:
        """The seconds since the record file last changed. A large value suggests a stalled run."""
        return max(0.0, time.time() - (self.folder / ROUNDS_FILE).stat().st_mtime)

    def update(self) -> None:
        """Read the records that were appended to the folder's files since the last call."""
        status = (self.folder / ROUNDS_FILE).stat()
        if status.st_size < self._read or status.st_ino != self._inode:  # begun anew, or rewritten for a repeat
            self._forget()
        self._inode = status.st_ino
        for line in self._appended():
            self.version += 1
            try:
                record = decoded(line)
                RoundLine.check(record)
            except ValueError:
                self.skipped += 1
                continue
            key = record.pop("cell")
            self.runs.setdefault(key, WatchedRun(key)).rounds[record["round"]] = record
            self._latest = key
        self._update_index()

    def _appended(self) -> Iterator[bytes]:
        """Yield the newly appended complete lines. A line that is still being written waits for the next call."""
        with open_regular(self.folder / ROUNDS_FILE) as file:
            file.seek(self._read)
            while line := file.readline(LONGEST + 1):
                if not line.endswith(b"\n") and len(line) <= LONGEST:
                    return
                self._read += len(line)
                if line.strip():
                    yield line

    def _update_index(self) -> None:
        path = self.folder / CELLS_FILE
        size = path.stat().st_size if path.is_file() else 0
        if size != self._index_size:
            self._index_size = size
            for line in read_cells(self.folder):
                self.runs.setdefault(line.cell, WatchedRun(line.cell)).line = line

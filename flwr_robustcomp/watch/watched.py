"""A folder of records that grows: what was appended since the last look, and the runs in it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from flwr_robustcomp._internal.files import open_regular
from flwr_robustcomp.component import described
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.records.curves import CELLS_FILE, ROUNDS_FILE, read_cells
from flwr_robustcomp.records.record import LONGEST, RoundRecord, decoded
from flwr_robustcomp.records.schema import CellLine, RoundLine

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["Watched", "WatchedRun"]


@dataclass
class WatchedRun:
    """One run as far as it has come.

    Attributes
    ----------
    key : str
        Of its cell.
    line : CellLine or None
        What the folder's index says of it.
    rounds : dict of int to RoundRecord
        By round; the last record of a round counts.
    """

    key: str
    line: CellLine | None = None
    rounds: dict[int, RoundRecord] = field(default_factory=dict)

    @property
    def records(self) -> list[RoundRecord]:
        """The rounds in their order."""
        return [self.rounds[t] for t in sorted(self.rounds)]

    @property
    def scenario(self) -> Scenario | None:
        """What is simulated; None for a deployment, and where this version cannot read it."""
        if self.line is None or self.line.deployment is not None:
            return None
        from flwr_robustcomp.simulations.scenario import Scenario  # noqa: PLC0415 - only a simulated run needs the simulator

        try:
            return Scenario.parse(self.line.scenario)
        except ConfigurationError:
            return None

    @property
    def name(self) -> str:
        """What tells it from other runs."""
        if self.line is not None and self.line.deployment is not None:
            return self.line.deployment
        if (one := self.scenario) is None:
            return self.key
        attack = f"{one.byzantine} x {described(one.attack)}" if one.byzantine else "no attack"
        return f"{described(one.strategy)}, {described(one.compressor)}, {attack}, seed {one.seed}"

    @property
    def metric(self) -> str:
        """The metric by which its model is judged."""
        return "accuracy" if self.line is None or self.line.problem is None else self.line.problem.metric

    @property
    def total(self) -> int | None:
        """How many rounds it will have; None for a deployment, which does not say."""
        return None if self.scenario is None else self.scenario.rounds


class Watched:
    """The record of a folder, read as it grows.

    Parameters
    ----------
    folder : Path
        That `robustcomp run` or `compare`, or a `Recorder`, writes to.

    Attributes
    ----------
    runs : dict of str to WatchedRun
        By key, in the order in which they began.
    version : int
        Grows with what was read.
    skipped : int
        Lines that are no rounds.

    Raises
    ------
    ConfigurationError
        If there is no record yet.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        found = (folder / ROUNDS_FILE).is_file()
        require(found, "folder", str(folder), f"one that a run writes its record to ({ROUNDS_FILE}); start the run first")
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
        """The run that had the last round."""
        return None if self._latest is None else self.runs[self._latest]

    @property
    def age(self) -> float:
        """Seconds since the record last grew: a run that is stuck says nothing, and this says so."""
        return max(0.0, time.time() - (self.folder / ROUNDS_FILE).stat().st_mtime)

    def update(self) -> None:
        """Read what was appended since the last call."""
        if (self.folder / ROUNDS_FILE).stat().st_size < self._read:  # deleted, and begun anew
            self._forget()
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
        """Yield the new lines that have their end; the writer may be in the middle of the next one."""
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

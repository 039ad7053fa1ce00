"""Incremental reading of a folder of records while runs append to it."""

from __future__ import annotations

import time
import uuid
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from flwr_robustcomp._internal.files import open_regular
from flwr_robustcomp.component import described
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.observers.records.curves import CELLS_FILE, ROUNDS_FILE, enter_round, read_cells
from flwr_robustcomp.observers.records.record import LONGEST, RoundRecord, decoded
from flwr_robustcomp.observers.records.schema import CellLine, RoundLine
from flwr_robustcomp.observers.records.state import RunState, run_states
from flwr_robustcomp.strategies.observer import EVENTS_FILE

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.scenario import Scenario


_CHUNK = 2**20


class WatchedRun(RunState):
    """A run's state, with the scenario and the name that `robustcomp watch` shows."""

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


class Watched:
    """Tails a folder that `robustcomp run`, `compare` or a `Recorder` writes to.

    Raises `ConfigurationError` if the folder has no record yet, or an unreadable one.

    Attributes
    ----------
    runs : dict of str to WatchedRun
        The runs by key, in the order in which they began.
    version : str
        Changes whenever anything else does, and is never that of another `Watched`.
    skipped : int
        The number of invalid rounds.
    trouble : str or None
        Why there are no runs any more, if the record is gone or cannot be read.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        exists = (folder / ROUNDS_FILE).is_file()
        require(exists, "folder", str(folder), f"one that a run writes its record to ({ROUNDS_FILE}); start the run first")
        self._forget(None)
        try:
            self._follow()
        except OSError as error:
            raise ConfigurationError(f"record must be readable, got {str(folder)!r}: {error.strerror}") from error

    def _forget(self, trouble: str | None) -> None:
        self.runs: dict[str, WatchedRun] = {}
        self.version = uuid.uuid4().hex
        self.trouble = trouble
        self._stamps: dict[str, tuple[int, ...]] = {}
        self._index: list[CellLine] = []
        self._changed_at = time.time()
        self._forget_rounds()

    def _forget_rounds(self) -> None:
        self.skipped = 0
        self._rounds: dict[str, dict[int, RoundRecord]] = {}
        self._read = self._checksum = 0
        self._latest = ""

    @property
    def latest(self) -> WatchedRun | None:
        """The run that recorded the most recent round, or the one that has taken its place."""
        return self.runs.get(self._latest) or next((run for run in reversed(self.runs.values()) if run.records), None)

    @property
    def age(self) -> float:
        """The seconds since the rounds last changed. A large value suggests a stalled run."""
        return max(0.0, time.time() - self._changed_at)

    def update(self) -> None:
        """Read what has changed in the folder since the last call. A record that is gone may come back."""
        try:
            self._follow()
        except (OSError, ConfigurationError) as error:
            trouble = "The record is gone." if isinstance(error, FileNotFoundError) else f"The record cannot be read: {error}"
            if trouble != self.trouble:
                self._forget(trouble)

    def _follow(self) -> None:
        changed_at = (self.folder / ROUNDS_FILE).stat().st_mtime
        stamps = {name: _stamp(self.folder / name) for name in (ROUNDS_FILE, CELLS_FILE, EVENTS_FILE)}
        statuses = [run.status for run in self.runs.values()]
        if stamps == self._stamps and "running" not in statuses:  # a run that is killed changes no file
            return
        if stamps[ROUNDS_FILE] != self._stamps.get(ROUNDS_FILE):
            self._read_rounds()
        if stamps[CELLS_FILE] != self._stamps.get(CELLS_FILE):
            self._index = read_cells(self.folder)
        curves = {key: [rounds[t] for t in sorted(rounds)] for key, rounds in self._rounds.items()}
        self.runs = {key: WatchedRun(**vars(run)) for key, run in run_states(self.folder, self._index, curves).items()}
        if stamps != self._stamps or statuses != [run.status for run in self.runs.values()]:
            self.version = uuid.uuid4().hex
        self._stamps, self._changed_at, self.trouble = stamps, changed_at, None

    def _read_rounds(self) -> None:
        with open_regular(self.folder / ROUNDS_FILE) as file:
            if _checksum(file, self._read) != self._checksum:  # replaced, which neither its size nor its inode need show
                self._forget_rounds()
            for line in self._appended(file):
                try:
                    record = decoded(line)
                    RoundLine.check(record)
                except ValueError:
                    self.skipped += 1
                    continue
                self._latest = record.pop("cell")
                enter_round(self._rounds.setdefault(self._latest, {}), record)

    def _appended(self, file: BinaryIO) -> Iterator[bytes]:
        """Yield the newly appended complete lines. A line that is still being written waits for the next call."""
        file.seek(self._read)
        while line := file.readline(LONGEST + 1):
            if not line.endswith(b"\n") and len(line) <= LONGEST:
                return
            self._read += len(line)
            self._checksum = zlib.crc32(line, self._checksum)
            if line.strip():
                yield line


def _stamp(path: Path) -> tuple[int, ...]:
    """Return what differs after any change of a file; empty if it is missing."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _checksum(file: BinaryIO, size: int) -> int:
    """Return the CRC of the first ``size`` bytes of a file."""
    checksum = 0
    for start in range(0, size, _CHUNK):
        checksum = zlib.crc32(file.read(min(_CHUNK, size - start)), checksum)
    return checksum

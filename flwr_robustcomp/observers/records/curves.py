"""Readers for a folder of records or a single file, and the lock that tells whether a run's process lives."""

from __future__ import annotations

import contextlib
import hashlib
import time
import uuid
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from filelock import lock_descriptor

from flwr_robustcomp._internal.files import open_own, open_regular
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.records import upgraded_cell
from flwr_robustcomp.observers.records.record import Recorder, RoundRecord, SkippedLine, read_records, writing
from flwr_robustcomp.observers.records.schema import FORMAT, CellLine, RoundLine

ROUNDS_FILE = "rounds.jsonl"
"""The file with one line per round of each run, appended as the round ends: ``{"cell": key, "round": t, ...}``."""

CELLS_FILE = "cells.jsonl"
"""The file that indexes a folder's runs, with one line per run that gives its key and scenario."""

Curves = dict[str, list[RoundRecord]]
"""Each run's round records in ascending order from round 0, by the run's key."""

Observe = Callable[[str, RoundRecord], None]
"""A callback that receives a run's key and the record of each round as it ends."""


def read_curves(out: Path, skip: Callable[[SkippedLine], None] = lambda line: None) -> Curves:
    """Read the round records in the folder ``out``, abandoned ones too, and call ``skip`` for each invalid line."""
    by_cell: dict[str, dict[int, RoundRecord]] = {}
    for record in read_records(out / ROUNDS_FILE, RoundLine.check, skip):
        enter_round(by_cell.setdefault(record.pop("cell"), {}), record)
    return {cell: [rounds[t] for t in sorted(rounds)] for cell, rounds in by_cell.items()}


def enter_round(rounds: dict[int, RoundRecord], record: RoundRecord) -> None:
    """Add a record to a run's rounds. It replaces an earlier one of its round, and all later rounds if the run has resumed."""
    if record.pop("resumed", False):
        for later in [round_ for round_ in rounds if round_ > record["round"]]:
            del rounds[later]
    rounds[record["round"]] = record


def read_cells(out: Path, skip: Callable[[SkippedLine], None] = lambda line: None) -> list[CellLine]:
    """Read ``cells.jsonl`` in the folder ``out``, and return one `CellLine` per run; ``skip`` gets each invalid line.

    Raise `ConfigurationError` if the file's format is too new.
    """
    newer = []

    def check(record: RoundRecord) -> None:
        if type(version := record.get("format")) is int and version > FORMAT:
            newer.append(version)
        CellLine.check(record)

    lines = [cell_line(record) for record in read_records(out / CELLS_FILE, check, skip)]
    if newer:
        raise ConfigurationError(f"the format of {str(out)!r} must be at most {FORMAT}, got {newer[0]}: upgrade the package")
    return lines


def cell_line(stored: RoundRecord) -> CellLine:
    """Return a stored line of the index in today's format; ValueError if it is invalid."""
    CellLine.check(stored)
    return CellLine.model_validate(upgraded_cell(stored))


class LoneRecorder(Recorder):
    """Appends round records to a file, each with a format version; `ConfigurationError` if the file has a newer format."""

    def __init__(self, path: Path) -> None:
        for record in read_records(path) if path.is_file() else ():
            if type(stated := record.get("format")) is int and stated > FORMAT:
                raise ConfigurationError(
                    f"the format of {str(path)!r} must be at most {FORMAT}, got {stated}: upgrade the package, "
                    "or record to another file"
                )
        super().__init__(path)

    def __call__(self, record: RoundRecord) -> None:
        """Append one round's record to the file, with the format version added."""
        super().__call__({**record, "format": FORMAT})


SIMULATIONS = ""
"""The key under which a command that simulates is present for all its runs."""

_PROBE_SECONDS = 0.02
"""Another reader's look at a lock is over after this time."""


class Presence:
    """A lock in a folder of records, which says that the run ``key`` goes on until this object is closed or gone."""

    def __init__(self, folder: Path, key: str) -> None:
        for path in _locks(folder, key):  # of killed runs
            with contextlib.suppress(OSError):
                if not _is_locked(path):
                    path.unlink()
        path = folder / f"{_stem(key)}-{uuid.uuid4().hex}.lock"
        file = open_own(path)
        self.close = weakref.finalize(self, _release, file, path)
        with contextlib.suppress(OSError):  # a file system without locks, which readers notice too
            lock_descriptor(file.fileno())

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Return None for a copy, since the lock belongs to this process."""
        return type(None), ()


@contextlib.contextmanager
def simulating(folder: Path) -> Iterator[None]:
    """Show the folder's unfinished simulations as running during the block."""
    with writing(folder):
        presence = Presence(folder, SIMULATIONS)
    with contextlib.closing(presence):
        yield


def is_present(folder: Path, key: str) -> bool | None:
    """Whether a process holds a `Presence` of a run; None if the file system cannot tell."""
    try:
        return any(map(_is_locked, _locks(folder, key)))
    except OSError:
        return None


def _is_locked(path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), open_regular(path) as file:
        if not lock_descriptor(file.fileno(), blocking=False):
            time.sleep(_PROBE_SECONDS)
            return not lock_descriptor(file.fileno(), blocking=False)
    return False


def _locks(folder: Path, key: str) -> list[Path]:
    return list(folder.glob(f"{_stem(key)}-*.lock"))


def _stem(key: str) -> str:
    return f".running-{hashlib.sha256(key.encode()).hexdigest()[:12]}"


def _release(file: BinaryIO, path: Path) -> None:
    file.close()
    with contextlib.suppress(OSError):
        path.unlink()

"""Reading a folder of records: its index of cells, and the rounds of each."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.records.record import RoundRecord, SkippedLine, read_records
from flwr_robustcomp.records.schema import FORMAT, CellLine, RoundLine

__all__ = ["CELLS_FILE", "ROUNDS_FILE", "Curves", "Observe", "read_cells", "read_curves"]

ROUNDS_FILE = "rounds.jsonl"
"""One line for each round of each cell, written as it ends: ``{"cell": key, "round": t, ...}``."""

CELLS_FILE = "cells.jsonl"
"""One line for each cell: a `CellLine`."""

Curves = dict[str, list[RoundRecord]]
"""The records of each cell, by key, rounds ascending from 0."""

Observe = Callable[[str, RoundRecord], None]
"""(key of a cell, record of a round) as they come in."""


def read_curves(out: Path, skip: Callable[[SkippedLine], None] = lambda line: None) -> Curves:
    """Read what a folder holds so far; of a round that was recorded twice, the later record counts.

    Parameters
    ----------
    out : Path
        Folder of the record.
    skip : callable
        Called with every line that is no round of a run.
    """
    by_cell: dict[str, dict[int, RoundRecord]] = {}
    for record in read_records(out / ROUNDS_FILE, RoundLine.check, skip):
        by_cell.setdefault(record.pop("cell"), {})[record["round"]] = record
    return {cell: [rounds[t] for t in sorted(rounds)] for cell, rounds in by_cell.items()}


def read_cells(out: Path, skip: Callable[[SkippedLine], None] = lambda line: None) -> list[CellLine]:
    """Return the lines of a folder's index; `ConfigurationError` if a later version wrote one in a newer format."""
    newer = []

    def check(record: RoundRecord) -> None:
        if type(version := record.get("format")) is int and version > FORMAT:
            newer.append(version)
        CellLine.check(record)

    lines = [CellLine.model_validate(record) for record in read_records(out / CELLS_FILE, check, skip)]
    if newer:
        raise ConfigurationError(f"the format of {str(out)!r} must be at most {FORMAT}, got {newer[0]}: upgrade the package")
    return lines

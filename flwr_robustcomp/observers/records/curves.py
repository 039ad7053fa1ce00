"""Readers for a folder of records: the index of its runs (``cells.jsonl``), and each run's rounds (``rounds.jsonl``)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.records import upgraded_cell
from flwr_robustcomp.observers.records.record import RoundRecord, SkippedLine, read_records
from flwr_robustcomp.observers.records.schema import FORMAT, CellLine, RoundLine

__all__ = ["CELLS_FILE", "ROUNDS_FILE", "Curves", "Observe", "cell_line", "enter_round", "read_cells", "read_curves"]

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

"""The table of all runs in plain numbers, for a reader's own analysis."""

from __future__ import annotations

from typing import Any

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.observers.records.schema import BY_ROUND
from flwr_robustcomp.observers.records.traffic import volume
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.scenario.suite import SuiteCell
from flwr_robustcomp.simulations.scenario.swept import shown

__all__ = ["run_table"]

_LAST = ("bytes_up", "bytes_down", "seconds", "warnings")


def run_table(study: Study) -> Table:
    """Return a row for each planned run. A value that is missing or not finite leaves its cell empty."""
    rows = []
    for section in study.sections:
        finished = {run.cell: run for run in section.runs}
        rows += [_row(section, cell, finished.get(cell)) for cell in section.cells if section.owns(cell)]
    header = [*dict.fromkeys(name for row in rows for name in row if name not in _LAST), *_LAST]
    texts = [["" if row.get(name) is None else shown(row[name]) for name in header] for row in rows]
    return Table("runs", "Every run", header, texts)


def _row(section: Section, cell: SuiteCell, run: Run | None) -> dict[str, Any]:
    row: dict[str, Any] = {
        "suite": section.suite or section.name,
        "run": cell.scenario.key,
        **vars(cell.group),
        **section.swept,
    }
    row |= {"seed": cell.scenario.seed, "rounds": cell.scenario.rounds, "warnings": "; ".join(section.caveats.get(cell, ()))}
    if run is None:
        return row | {"status": "failed" if cell in section.failed else "unfinished"}
    row["status"] = "diverged" if section.final([run]).diverged else "finished"
    last = run.latest
    for name in (section.metric, *last):
        if is_number(last.get(name)) and (name not in BY_ROUND or name == "virtual_seconds"):
            row.setdefault(name, last[name])
    traffic = volume(run.records)
    return row | {"bytes_up": traffic.up, "bytes_down": traffic.down, "seconds": run.cost.get("seconds")}

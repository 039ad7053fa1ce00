"""The table of the server's findings and alarms."""

from __future__ import annotations

from dataclasses import asdict

from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.findings import COLUMNS, finding_rows
from flwr_robustcomp.simulations.report.section import Run, Section
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.report.verdicts import Defence
from flwr_robustcomp.simulations.report.words import name_of

__all__ = ["findings_table"]

_MOST_ROWS = 100


def findings_table(section: Section) -> Table | None:
    """Return each run's first alarm and each node's latest finding; None if there are none. Runs share the rows evenly."""
    by_run = []
    for run in section.runs:
        alarms = [record for record in run.records if record.get("alarm")][:1]
        rows = [_alarm_row(record["round"], record["alarm"]) for record in alarms]
        if rows := rows + finding_rows(run.records):
            by_run.append([[_name(section, run), *row] for row in rows])
    if not by_run:
        return None
    shown = [row for rows in by_run[:_MOST_ROWS] for row in rows[: max(1, _MOST_ROWS // len(by_run))]]
    total, first = sum(map(len, by_run)), int(len(section.runs) == 1)
    caption = f"Broken and unusual nodes, {section.title}" + f" ({len(shown)} of {total})" * (len(shown) < total)
    return Table("findings", caption, ["run", *COLUMNS][first:], [row[first:] for row in shown], labels=2 - first)


def _alarm_row(round_: int, alarm: str) -> list[str]:
    seen, _, advice = printable(alarm, 4000).partition(". ")
    return ["", f"ALARM in round {round_}", seen, "", advice]


def _name(section: Section, run: Run) -> str:
    """Name a run by its defence and attack, and by its compressor and seed where the section has several."""
    group = run.cell.group
    name = f"{name_of(section, Defence(group.compressor, group.strategy))}, {section.name_of((group.byzantine, group.attack))}"
    return f"{name}, seed {run.cell.scenario.seed}" if len(section.of(**asdict(group))) > 1 else name

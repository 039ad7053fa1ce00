"""`robustcomp compare`: run suites (grids of scenarios), record them, and summarise each in a table and a sentence."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.observers.records.curves import CELLS_FILE, Curves, Observe, read_cells, read_curves
from flwr_robustcomp.observers.records.record import writing
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations.comparison.summary import Row, headline, summarize, worst_cases
from flwr_robustcomp.simulations.records.attacked import was_never_attacked
from flwr_robustcomp.simulations.records.caveats import MARK, caveats_of
from flwr_robustcomp.simulations.records.run_index import RunIndex
from flwr_robustcomp.simulations.runs.reuse import Reuse
from flwr_robustcomp.simulations.runs.sweep import Finished, SweepError, check_runs, run_cells
from flwr_robustcomp.simulations.scenario.location import located
from flwr_robustcomp.simulations.scenario.suite import Group, Suite, SuiteCell

__all__ = ["Finding", "compare", "load_suite"]


@dataclass(frozen=True)
class Finding:
    """The results of one comparison: its table's rows, a one-sentence summary, and its number of nodes.

    ``worst`` has a line with the worst attack on each strategy, if there are several attacks. ``caveats`` has the warnings and
    the failure of each run. A group with a failed run has no row, and is among the ``failed``.
    """

    suite: Suite
    rows: Sequence[Row]
    sentence: str
    nodes: int
    worst: Sequence[str] = ()
    caveats: Mapping[SuiteCell, Sequence[str]] = field(default_factory=dict)
    failed: Sequence[Group] = ()


def load_suite(path: Path, changes: Mapping[str, Any] = MappingProxyType({}), out: Path | None = None) -> Suite:
    """Read a suite (a grid of scenarios) from TOML, override the settings in ``changes``, and validate every scenario.

    A run of built-in parts that the folder ``out`` has from the present code was valid when it ran, and is not built again.
    If the suite names an app, this runs its first round. Raises a one-line `ConfigurationError` that names the file.
    """
    suite = Suite.from_toml(path, changes)
    with located(path, changes):
        suite = _resolved(suite, user_path(path))
        runs = {cell.scenario.key: cell.scenario for cell in suite.cells()}
        if out is not None and (out / CELLS_FILE).is_file():
            index = RunIndex(out, runs)
            runs = {key: run for key, run in runs.items() if not index.is_done(key) or index.needs_check(key)}
        check_runs(runs.values())
    return suite


def _resolved(suite: Suite, path: Path | None = None) -> Suite:
    if "app" not in suite.base:
        return suite
    from flwr_robustcomp.simulations.apps.survey import resolve  # noqa: PLC0415 (it loads torch)

    return suite.model_copy(update={"base": resolve(suite.base, path)})


def compare(
    suites: dict[str, Suite],
    out: Path,
    *,
    jobs: int,
    ray_address: str | None = None,
    advance: Callable[[int], None] = lambda rounds: None,
    observe: Observe = lambda key, record: None,
    finished: Finished = lambda scenario, record: None,
    reuse: Reuse | None = None,
) -> list[Finding]:
    """Run every scenario of the suites, and return a table and a summary for each, or for each point of its sweep.

    Parameters
    ----------
    suites : dict of str to Suite
        The suites, by the name of their output files.
    out : Path
        The folder for ``NAME.json`` and the round records.
    jobs : int
        The number of parallel runs.
    ray_address : str, optional
        The address of an existing Ray cluster.
    advance : callable
        Called with the number of rounds just finished.
    observe : callable
        Called with a run's key and the record of each of its rounds.
    finished : callable
        Called with each newly finished scenario and the record of its last round.
    reuse : Reuse, optional
        Collects which runs are reused, as in `run_cells`.

    Raises
    ------
    SweepError
        If some runs failed. Its ``findings`` are those of the others.
    """
    suites = {name: _resolved(suite) for name, suite in suites.items()}
    scenarios = [cell.scenario for suite in suites.values() for cell in suite.cells()]
    try:
        curves = run_cells(
            scenarios, out, jobs=jobs, ray_address=ray_address, advance=advance, observe=observe, finished=finished, reuse=reuse
        )
    except SweepError as error:
        error.findings = _findings(suites, read_curves(out), out)
        raise
    return _findings(suites, curves, out)


def _findings(suites: Mapping[str, Suite], curves: Curves, out: Path) -> list[Finding]:
    lines = {line.cell: line for line in read_cells(out)}
    findings = []
    for name, suite in suites.items():
        points = [_finding(point, curves, lines) for point in suite.points()]
        record = {
            "suite": suite.model_dump(),
            "sentence": " ".join(finding.sentence for finding in points),
            "cells": [{"cell": c.scenario.key, **vars(c.group), "seed": c.scenario.seed} for c in suite.cells()],
        }
        with writing(out / f"{name}.json"):
            (out / f"{name}.json").write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")
        findings += points
    return findings


def _finding(suite: Suite, curves: Curves, lines: Mapping[str, CellLine]) -> Finding:
    planned = suite.cells()
    first = planned[0].scenario
    caveats: dict[SuiteCell, list[str]] = {}
    failed: dict[Group, None] = {}
    for cell in planned:
        line, records = lines.get(cell.scenario.key), curves.get(cell.scenario.key, [])
        caveats[cell] = caveats_of(cell.scenario, line, records)
        if len(records) <= cell.scenario.rounds or (line is not None and line.failure):
            failed[cell.group] = None
    cells = [cell for cell in planned if cell.group not in failed]
    facts = next((line.problem for cell in cells if (line := lines.get(cell.scenario.key))), None)
    if facts is None:
        return Finding(suite, [], f"{suite.heading}: no result.", first.nodes, (), caveats, list(failed))
    marked = {cell.group for cell in cells if caveats[cell]}
    rows = [replace(row, mark=MARK) if row.group in marked else row for row in summarize(cells, curves, facts.metric)]
    unattacked = {cell.group for cell in cells if was_never_attacked(cell.scenario, curves[cell.scenario.key])}
    attacked = [row for row in rows if row.group not in unattacked]
    worst = [] if failed or not attacked else worst_cases(attacked, facts.better)
    return Finding(suite, rows, headline(suite.heading, first.nodes, rows), first.nodes, worst, caveats, list(failed))

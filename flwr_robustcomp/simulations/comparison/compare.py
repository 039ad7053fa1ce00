"""Run suites, record them, and summarise each in a table and a sentence."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.observers.records.curves import CELLS_FILE, Curves, Observe, read_cells, read_curves
from flwr_robustcomp.observers.records.record import RoundRecord, format_metric, writing
from flwr_robustcomp.observers.records.round_record import senders, volume
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations.records.caveats import MARK, caveats_of, was_never_attacked
from flwr_robustcomp.simulations.records.ranking import worst_of
from flwr_robustcomp.simulations.records.run_index import RunIndex
from flwr_robustcomp.simulations.runs.sweep import Finished, Reuse, SweepError, check_runs, run_cells
from flwr_robustcomp.simulations.scenario.files import located
from flwr_robustcomp.simulations.scenario.suite import Group, Suite, SuiteCell


@dataclass(frozen=True)
class Row:
    """The results of one combination of attack, compressor and strategy, over all seeds.

    Attributes
    ----------
    final, spread : float
        The final metric's mean over seeds, and its sample standard deviation; infinite if a run diverged.
    found : float or None
        Recall: the fraction of the Byzantine updates that were filtered out in the runs' second halves. None if the strategy
        never filtered out any update, if there are no attackers, or if clients are sampled.
    bytes_per_update : float
        The mean size of the array data in a client's reply.
    megabytes : float or None
        The array data of a whole run in both directions; None if the downlink was not recorded.
    backdoor : float or None
        The backdoor's mean success rate after the last round; None under other attacks.
    seconds : float or None
        A run's mean time on the virtual clock; None without one.
    mark : str
        Follows the figure if a run has a warning.
    """

    group: Group
    metric: str
    final: float
    spread: float
    found: float | None
    bytes_per_update: float
    megabytes: float | None = None
    backdoor: float | None = None
    seconds: float | None = None
    mark: str = ""


def curves_of(cells: Sequence[SuiteCell], curves: Curves, metric: str) -> dict[Group, list[list[float]]]:
    """Return the metric as ``[seed][round]`` for each combination of attack, compressor and strategy.

    ``cells`` are the runs, and ``curves`` their round records. Missing values become inf.
    """
    result: dict[Group, list[list[float]]] = {}
    for cell in cells:
        values = [or_infinite(record.get(metric)) for record in curves[cell.scenario.key]]
        result.setdefault(cell.group, []).append(values)
    return result


def summarize(cells: Sequence[SuiteCell], curves: Curves, metric: str) -> list[Row]:
    """Return a table row for each combination of attack, compressor and strategy, in the order of the runs (``cells``)."""
    rows = []
    for group, runs in curves_of(cells, curves, metric).items():
        members = [cell for cell in cells if cell.group == group]
        finals = [run[-1] for run in runs]
        replies = [(cell, record) for cell in members for record in curves[cell.scenario.key][1:]]
        recalls = []
        if any(record.get("trimmed") for _, record in replies):
            recalls = [share for cell, record in replies if (share := _found(cell, record)) is not None]
        updates = sum(senders(record, record.get("asked") or cell.scenario.asked) for cell, record in replies)
        volumes = [volume(curves[cell.scenario.key]) for cell in members]
        successes = [rate for cell in members if (rate := curves[cell.scenario.key][-1].get("backdoor")) is not None]
        times = [time for cell in members if (time := curves[cell.scenario.key][-1].get("virtual_seconds")) is not None]
        rows.append(
            Row(
                group,
                metric,
                statistics.fmean(finals),
                _deviation(finals),
                statistics.fmean(recalls) if recalls else None,
                sum(record.get("bytes", 0) for _, record in replies) / max(1, updates),
                None if any(sent.down is None for sent in volumes) else statistics.fmean(sent.total for sent in volumes) / 1e6,
                statistics.fmean(successes) if successes else None,
                statistics.fmean(times) if times else None,
            )
        )
    return rows


def headline(title: str, nodes: int, rows: Sequence[Row]) -> str:
    """Return a sentence that compares the first strategy with the others, at the largest number of Byzantine nodes."""
    hardest = max(row.group.byzantine for row in rows)
    subject = next(row for row in rows if row.group.byzantine == hardest)
    others = [r for r in rows if r is not subject and _setting(r) == _setting(subject)]
    clean = next((r for r in rows if r.group.byzantine == 0 and _subject(r) == _subject(subject)), None)
    several = len({row.group.compressor for row in rows if row.group.strategy == subject.group.strategy}) > 1
    attack = f" ({subject.group.attack})" if hardest else ""
    text = f"{title}, {hardest} of {nodes} nodes Byzantine{attack}: {_name(subject, several)} ends at "
    text += f"{subject.metric} {_final(subject)}"
    if clean is not None and hardest:
        text += f" ({_final(clean)} when all are honest)"
    if subject.found is not None:
        text += f" and trims {subject.found:.0%} of the Byzantine nodes"
    if others:
        text += "; " + ", ".join(f"{_name(row, several)} {_final(row)}" for row in others)
    return text + "."


def worst_cases(rows: Sequence[Row], better: str) -> list[str]:
    """Return a line with the worst attack on each strategy, at the most Byzantine nodes; none unless there are two attacks."""
    hardest = max(row.group.byzantine for row in rows)
    finals = {(_subject(row), row): row.final for row in rows if row.group.byzantine == hardest}
    several = len(set(map(_subject, rows))) > len({row.group.strategy for row in rows})
    worst = worst_of(finals, higher_is_better=better == "higher").values()
    if len(worst) == len(finals):
        return []

    def line(row: Row) -> str:
        text = f"worst attack on {_name(row, several)}: {row.group.attack}, {row.metric} {_final(row)}"
        backdoors = [other for subject, other in finals if subject == _subject(row) and other.backdoor is not None]
        highest = max(backdoors, key=lambda other: other.backdoor or 0, default=row)
        if highest is row:
            return text
        return f"{text}; highest backdoor success {highest.backdoor:.0%} ({highest.group.attack})"

    return [*map(line, worst)]


def _deviation(finals: Sequence[float]) -> float:
    if not all(map(math.isfinite, finals)):
        return math.inf
    return statistics.stdev(finals) if len(finals) > 1 else 0.0


def _setting(row: Row) -> tuple[int, str]:
    return row.group.byzantine, row.group.attack


def _subject(row: Row) -> tuple[str, str]:
    return row.group.strategy, row.group.compressor


def _name(row: Row, with_compressor: bool) -> str:
    return f"{row.group.strategy} with {row.group.compressor}" if with_compressor else row.group.strategy


def _final(row: Row) -> str:
    backdoor = "" if row.backdoor is None else f" with a backdoor success of {row.backdoor:.0%}"
    took = "" if row.seconds is None else f" after {format_seconds(row.seconds)} virtual seconds"
    return format_metric(row.metric, row.final) + row.mark + took + backdoor


def format_seconds(seconds: float | None) -> str:
    """Format a virtual time in whole seconds, or with three digits if it is short; None gives an empty string."""
    return "" if seconds is None else f"{seconds:,.0f}" if seconds >= 100 else f"{seconds:.3g}"


def or_infinite(value: float | None) -> float:
    """Return a recorded value as a float. None, which marks a diverged run, becomes infinity."""
    return math.inf if value is None else float(value)


def _found(cell: SuiteCell, record: RoundRecord) -> float | None:
    """Return the fraction of the Byzantine nodes whose updates were filtered out in one round of the run ``cell``.

    None in the run's first half, under client sampling, and without attackers.
    """
    scenario = cell.scenario
    sampled = scenario.sampled or record.get("asked", scenario.nodes) != scenario.nodes
    if scenario.byzantine == 0 or sampled or 2 * record["round"] <= scenario.rounds:
        return None
    return len(scenario.byzantine_partitions & set(record.get("trimmed") or ())) / scenario.byzantine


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
    from flwr_robustcomp.simulations.apps.run import resolve  # noqa: PLC0415 (it loads torch)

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

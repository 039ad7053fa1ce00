"""Read a folder of records into a `Study`, with the values of an app's configs hidden.

The folder is untrusted. Nothing that it names is imported, and no problem, compressor or strategy is built from it. What a
report needs to know about these components is read from the folder's ``cells.jsonl`` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from flwr_robustcomp.component import described, one_line
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.migrations.records import inferred_problem, upgraded_start, upgraded_suite
from flwr_robustcomp.observers.records.curves import ROUNDS_FILE, read_cells, read_curves
from flwr_robustcomp.observers.records.record import LONGEST, RoundRecord, SkippedLine, decoded, read_records
from flwr_robustcomp.observers.records.schema import CellLine, CostLine, ProblemFacts, StartLine
from flwr_robustcomp.observers.records.state import RunState, run_states
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.simulations.records.caveats import caveats_of
from flwr_robustcomp.simulations.records.deployments import AS_DEPLOYED, as_scenarios, known_settings
from flwr_robustcomp.simulations.records.digests import PACKAGE, differing, inputs_of, newest_digests
from flwr_robustcomp.simulations.records.provenance import COSTS_FILE, RUNS_FILE
from flwr_robustcomp.simulations.records.redaction import redacted_message, redacted_round, redacted_warning
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, Group, Suite, SuiteCell


class ClearValues:
    """Hides the configs of one folder. A number stands for each version of the app's files and configs."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}

    def cell(self, cell: SuiteCell) -> SuiteCell:
        """Return a run without the values. Its key changes too, since that is a fast hash of them."""
        if cell.scenario.app is None:
            return cell
        return replace(cell, scenario=cell.scenario.model_copy(update={"app": self._app(cell.scenario.app, cell.swept)}))

    def suite(self, suite: Suite) -> Suite:
        """Return a suite without the values in its base."""
        app = suite.cells()[0].scenario.app if "app" in suite.base else None
        if app is None:
            return suite
        return suite.model_copy(update={"base": suite.base | {"app": self._app(app, ()).model_dump()}})

    def _app(self, app: FlowerApp, swept: Collection[str]) -> FlowerApp:
        number = self._numbers.setdefault(app.model_dump_json(), len(self._numbers) + 1)
        return app.without_values(swept).model_copy(update={"digest": f"version {number}", "config_digest": ""})


def redacted_run(line: CellLine | None, records: Sequence[RoundRecord]) -> tuple[CellLine | None, list[RoundRecord]]:
    """Return the line and the rounds of an app's run without the texts of exceptions."""
    if line is not None:
        failure = line.failure and redacted_message(line.failure)
        line = line.model_copy(update={"failure": failure, "warnings": [redacted_warning(text) for text in line.warnings]})
    return line, [redacted_round(record) for record in records]


_MOST_NODES = 1_000_000
"""A report skips runs with more nodes than this, since recomputing the Byzantine nodes from the seed takes memory per node."""

_MOST_RUNS = 100_000
"""The most planned runs that a report accepts from a folder. A short file can describe a huge grid of scenarios."""

_LARGEST, _SMALLEST = 1e100, 1e-100
"""Bounds on recorded magnitudes, so that arithmetic stays finite. Larger ones count as divergence, and smaller ones as 0."""


@dataclass
class _Found:
    """A parsed folder of records: each run's state, time and memory, and scenario, by run key. It also lists bad lines."""

    states: Mapping[str, RunState]
    costs: Mapping[str, Mapping[str, Any]]
    lines: Mapping[str, CellLine]
    places: Mapping[str, int]  # of each run's last line in the index
    skipped: list[SkippedLine] = field(default_factory=list)
    clear_values: ClearValues = field(default_factory=ClearValues)


def read_study(folder: Path) -> Study:
    """Read the output folder of `robustcomp compare`, `run` or `reproduce`, finished or not.

    It runs no code that the folder names. Invalid lines are skipped, and listed in the result. Raises `ConfigurationError` if
    the folder holds no readable run.
    """
    skipped: list[SkippedLine] = []
    starts = [upgraded_start(start) for start in read_records(folder / RUNS_FILE, StartLine.check, skipped.append)]
    if not starts and not (folder / ROUNDS_FILE).exists():
        raise ConfigurationError(f"folder must hold a record ({ROUNDS_FILE}), got {str(folder)!r}")
    curves = read_curves(folder, skipped.append)
    index = read_cells(folder, skipped.append)
    states = as_scenarios(run_states(folder, _with_stale_marked(index).values(), curves, skipped.append).values())
    lines = {key: state.line for key, state in states.items() if state.line is not None}
    costs = {entry["cell"]: entry for entry in read_records(folder / COSTS_FILE, CostLine.check, skipped.append)}
    contents = _Found(states, costs, lines, {line.cell: place for place, line in enumerate(index)}, skipped)
    sections = []
    for name, suite in _suites(folder, starts, skipped.append).items():
        for point in suite.points():
            own_name = f"{name}, {point.point.replace(' = ', '=')}" if suite.sweep else name
            section = _section(
                own_name,
                point.heading,
                _clean_cells(suite, point) + point.cells(),
                contents.clear_values.suite(point).model_dump(exclude_none=True),
                contents,
            )
            sections.append(replace(section, suite=name, swept=point.swept))
    known = {cell.scenario.key for section in sections for cell in section.cells}
    loose, unreadable = _loose(contents.lines.values(), known)
    for name, cells in loose.items():
        scenarios = [contents.clear_values.cell(cell).scenario for cell in cells]
        configuration = {"scenarios": {scenario.key: known_settings(scenario) for scenario in scenarios}}
        sections.append(_section(name.split(",")[0], name, cells, configuration, contents))
    if not sections:
        more = f"; {skipped[0]}" if skipped else ""
        got = f"{unreadable} others" if unreadable else "none"
        raise ConfigurationError(f"folder must hold runs that this version can read, got {got} in {str(folder)!r}{more}")
    return Study(folder, sections, starts, unreadable, skipped)


def _clean_cells(suite: Suite, point: Suite) -> list[SuiteCell]:
    """Return the runs without attack that belong to an attacked point of a sweep of ``byzantine``."""
    if not point.swept.get("byzantine") or 0 not in suite.sweep["byzantine"]:
        return []
    return point.model_copy(update={"sweep": point.sweep | {"byzantine": [0]}}).cells()


def _with_stale_marked(index: Sequence[CellLine]) -> dict[str, CellLine]:
    """Return each run's last line, with a warning if a later run has used another version of its inputs."""
    newest = newest_digests(index)
    lines = {line.cell: line for line in index}
    for key, line in lines.items():
        stale = differing(inputs_of(line), newest)
        if stale:
            lines[key] = line.model_copy(update={"warnings": [*line.warnings, f"it ran before {listed(stale)} changed"]})
    return lines


def _superseded(cells: Sequence[SuiteCell], found: _Found) -> set[str]:
    """Return the keys of the runs whose row has a later run by another version of this package, so that no mean mixes them."""
    lines = [(cell.group, line) for cell in cells if (line := found.lines.get(cell.scenario.key))]
    lines.sort(key=lambda entry: found.places.get(entry[1].cell, 0))
    latest = {group: inputs_of(line).get(PACKAGE) for group, line in lines}
    return {line.cell for group, line in lines if inputs_of(line).get(PACKAGE) != latest[group]}


def _section(name: str, title: str, cells: Sequence[SuiteCell], configuration: Mapping[str, Any], found: _Found) -> Section:
    facts = _facts(cells, found)
    runs, unfinished, caveats, failed = [], {}, {}, set()
    keys, superseded = [cell.scenario.key for cell in cells], _superseded(cells, found)
    cells = [found.clear_values.cell(cell) for cell in cells]
    for key, cell in zip(keys, cells, strict=True):
        rounds = cell.scenario.rounds
        state = found.states.get(key, RunState(key))
        records = [] if key in superseded else list(state.records)
        line = found.lines.get(key)
        if cell.scenario.app:
            line, records = redacted_run(line, records)
        if cell.scenario.strategy != AS_DEPLOYED and (texts := caveats_of(cell.scenario, line, records)):
            caveats[cell] = texts
        if line is not None and line.failure:
            failed.add(cell)
        # Rounds ascend and occur once each, so round T at index T means that none is missing.
        if len(records) > rounds and records[rounds]["round"] == rounds and cell not in failed:
            known = (None, None) if line is None else (line.guaranteed_delta, line.projects)
            tamed = [{name: _tamed(value) for name, value in record.items()} for record in records[: rounds + 1]]
            deployment = replace(state, abandoned=_tamed(state.abandoned)) if cell.scenario.strategy == AS_DEPLOYED else None
            runs.append(Run(cell, tamed, found.costs.get(key, {}), *known, deployment))
        else:
            unfinished[cell] = max(0, len(records) - 1)
    return Section(
        name, title, cells, runs, unfinished, facts.metric, facts.better, facts.dimension, configuration, caveats, failed
    )


def _tamed(value: Any) -> Any:
    """Recursively replace huge numbers by None and tiny ones by 0, so that later arithmetic stays finite."""
    if isinstance(value, float | int):
        return None if abs(value) > _LARGEST else 0.0 if 0 < abs(value) < _SMALLEST else value
    if isinstance(value, list):
        return [_tamed(inner) for inner in value]
    if isinstance(value, dict):
        return {key: _tamed(inner) for key, inner in value.items()}
    return value


def _facts(cells: Sequence[SuiteCell], found: _Found) -> ProblemFacts:
    """Return the metric and model size of the runs ``cells`` from the records ``found``, or else from their problem."""
    for cell in cells:
        line = found.lines.get(cell.scenario.key)
        if line is not None and line.problem is not None:
            return line.problem
    made = PROBLEMS.get(cells[0].scenario.problem.name)
    if made is not None:
        return ProblemFacts(metric=getattr(made, "metric"), better=getattr(made, "better"))  # noqa: B009 (no instance is made)
    states = filter(None, (found.states.get(cell.scenario.key) for cell in cells))
    measured = {name for state in states for record in state.records[:1] for name in record}
    return ProblemFacts.model_validate(inferred_problem(measured))


def _suites(folder: Path, starts: Sequence[Mapping[str, Any]], skip: Callable[[SkippedLine], None]) -> dict[str, Suite]:
    """Return the folder's suites (grids of scenarios) by name. Each unreadable one is reported to the callback ``skip``.

    They are read from ``starts``, the parsed lines of ``runs.jsonl``, or else from each suite's own JSON file.
    """
    dumps: dict[str, tuple[str, Any]] = {}
    for start in starts:
        dumps |= {name: (RUNS_FILE, suite) for name, suite in start.get("suites", {}).items()}
    for path in sorted(folder.glob("*.json")):
        try:
            document = read_document(path)
        except ValueError as error:
            skip(SkippedLine(printable(path.name), None, printable(str(error))))
            continue
        if "suite" in document:
            dumps.setdefault(path.stem, (path.name, document["suite"]))
    suites, left = {}, _MOST_RUNS
    for name, (file, dump) in dumps.items():
        try:
            suite = Suite.model_validate(upgraded_suite(dump))
            if suite.size > _MOST_RUNS:
                raise ConfigurationError(f"it has {suite.size:,} runs, more than the {_MOST_RUNS:,} that a report shows")
            if suite.size > left:
                raise ConfigurationError(
                    f"it has {suite.size:,} runs, and those before it leave {left:,} of the {_MOST_RUNS:,} that a report shows"
                )
            left -= suite.size
            for cell in suite.cells():
                _check_nodes(cell.scenario)
        except (ValidationError, ConfigurationError) as error:  # of another version: its runs are shown one by one, or counted
            why = str(error) if isinstance(error, ConfigurationError) else one_line(error)
            skip(SkippedLine(printable(file), None, printable(f"suite {name!r} cannot be read: {why}")))
            continue
        suites[name] = suite
    return suites


def read_document(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file; {} if the path is no regular file. Raises ValueError if it is invalid."""
    if not path.is_file():
        return {}
    try:
        with path.open("rb") as file:
            return decoded(file.read(LONGEST + 1))
    except OSError as error:
        raise ValueError(f"is not readable: {error.strerror}") from error


def _check_nodes(scenario: Scenario) -> None:
    if scenario.nodes > _MOST_NODES:
        raise ConfigurationError(f"nodes: {scenario.nodes} are more than the {_MOST_NODES:,} that a report takes")


def _loose(lines: Iterable[CellLine], known: set[str]) -> tuple[dict[str, list[SuiteCell]], int]:
    """Group the runs in a folder's index (``lines``) into comparisons that share problem, node count and rounds.

    Runs whose hash is in ``known`` are skipped. Return the groups by title, and the number of runs that cannot be parsed.
    """
    loose: dict[str, dict[tuple[Group, int], SuiteCell]] = {}
    unreadable: set[str] = set()
    titles: dict[str, object] = {}
    for line in lines:
        if line.cell in known:
            continue
        try:
            scenario = Scenario.parse(line.scenario)
            _check_nodes(scenario)
        except ConfigurationError:
            unreadable.add(line.cell)
            continue
        if scenario.app and known:  # of an earlier version of the app, or of other options
            continue
        feedback = {True: " with error feedback", False: "", "auto": ", error feedback auto"}[scenario.error_feedback]
        down = "" if scenario.downlink.name == "dense" else f", downlink {described(scenario.downlink)}"
        group = Group(
            scenario.byzantine,
            described(scenario.attack) if scenario.byzantine else NO_ATTACK,
            described(scenario.compressor),
            described(scenario.strategy) + feedback + down,
        )
        sampled = f", {scenario.sampled} sampled" if scenario.sampled else ""
        title = f"{scenario.subject}, {scenario.nodes} nodes{sampled}, {scenario.rounds} rounds"
        if titles.setdefault(title, scenario.problem) != scenario.problem:  # such as a value that a sweep no longer has
            title = title.replace(scenario.subject, described(scenario.problem), 1)
        loose.setdefault(title, {})[group, scenario.seed] = SuiteCell(group, scenario)
    return {title: list(cells.values()) for title, cells in loose.items()}, len(unreadable)

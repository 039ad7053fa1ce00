"""Report charts of a run's quality metric, such as accuracy, against rounds, simulated time and traffic."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace

from flwr_robustcomp._internal.metric_names import main_metrics
from flwr_robustcomp.observers.charts.series import Axis, Chart, Point, Points, Series, abandoned_series, axis_of, or_diverged
from flwr_robustcomp.observers.records.course import milestones
from flwr_robustcomp.observers.records.record import measured
from flwr_robustcomp.observers.records.traffic import volume
from flwr_robustcomp.simulations.report.block import Block, thinned
from flwr_robustcomp.simulations.report.estimate import Estimate, aligned, legend, tabulated
from flwr_robustcomp.simulations.report.section import Run, Section, Setting
from flwr_robustcomp.simulations.report.tables import MISSING, Table

__all__ = ["against_bytes", "against_rounds", "against_time", "lone_compressors", "loss_by_round", "metric_axis"]

_CHECKPOINTS = (0.25, 0.5, 0.75, 1.0)
"""A report's tables list the metric after these fractions of a run's rounds."""

_AXIS = {True: "megabytes, both ways", False: "megabytes sent by all nodes; the way down is not recorded"}
"""The label of a chart's traffic axis, keyed by whether every run recorded its downlink bytes."""


def lone_compressors(section: Section) -> set[str]:
    """Return the compressors used by only one defence. Their curves are drawn in the other compressors' charts.

    The set is empty if no compressor is shared by several defences.
    """
    users = {compressor: section.strategies_of(compressor) for compressor in section.compressors}
    lone = {compressor for compressor, of in users.items() if len(of) == 1}
    return lone if lone != set(users) else set()


def against_rounds(section: Section, name: str = "rounds") -> list[Block[Chart]]:
    """Chart the metric by round: a block of charts per compressor, a panel per attack, and a line per defence.

    Dense FedAvg, if it was run, appears in every block as the baseline. Exported files begin with ``name``.
    """
    if not section.runs:
        return []
    lone = lone_compressors(section)
    joining = [run for run in section.runs if run.cell.group.compressor in lone or run.is_dense_average]
    looks = {name: look for look, name in enumerate(section.strategies)}
    blocks = []
    for compressor in [name for name in section.compressors if name not in lone]:
        compressor_runs = section.of(compressor=compressor)
        runs = compressor_runs + [run for run in joining if run.cell.group.compressor != compressor]
        if not runs:
            continue
        here = {run.cell.group.strategy for run in compressor_runs}
        lines: dict[Setting, list[Series]] = {}
        for setting, strategy, brought, seeds in _lines(section, runs):
            guest = brought != compressor
            label = f"{strategy} ({brought})" if guest else strategy
            look = len(looks) if guest and strategy in here else looks[strategy]
            lines.setdefault(setting, []).append(_series(section, label, look, seeds))
            if state := seeds[0].deployment:
                lines[setting] += abandoned_series(state.abandoned, section.metric)
        charts = _panels(section, lines, name=f"{name}-{compressor}")
        if len(section.runs) == 1 and name == "rounds":
            state = runs[0].deployment
            turns = state.milestones if state else milestones(runs[0].records, section.metric, section.better)
            charts = [replace(chart, marks=[(turn.round_, turn.label) for turn in turns]) for chart in charts]
        if section.metric == "backdoor":
            charts = [replace(chart, marks=_schedule(runs, setting)) for chart, setting in zip(charts, lines, strict=True)]
        blocks.append(Block(compressor, charts, _checkpoints(section, compressor, runs, name), compressor))
    return blocks


def _schedule(runs: Sequence[Run], setting: Setting) -> list[tuple[float, str]]:
    """Return marks for the first and the last round of an attack, where it does not begin and end with the run."""
    scenario = next(run.cell.scenario for run in runs if (run.cell.group.byzantine, run.cell.group.attack) == setting)
    start = scenario.attack.params.get("start", 1)
    stop = scenario.attack.params.get("stop") or scenario.rounds
    marks: list[tuple[float, str]] = []
    if start > 1:
        marks.append((start, "attack begins"))
    if stop < scenario.rounds:
        marks.append((stop, "attack ends"))
    return marks


def loss_by_round(section: Section) -> list[Block[Chart]]:
    """Chart the main loss by round, if the runs have one beside their metric."""
    recorded = {name for run in section.runs for name, value in run.latest.items() if isinstance(value, float)}
    losses = [name for name, sign in main_metrics(recorded - {section.metric}).items() if sign < 0]
    return against_rounds(section.by(losses[0]), "loss") if losses else []


def against_time(section: Section) -> list[Block[Chart]]:
    """Chart the metric against simulated time, with a panel per attack; empty if no run simulates time."""
    runs = [run for run in section.runs if all(record.get("virtual_seconds") is not None for record in run.records)]
    lines: dict[Setting, list[Series]] = {}
    looks: dict[str, int] = {}
    rows: list[list[str | Estimate]] = []
    for setting, strategy, compressor, seeds in _lines(section, runs):
        label = strategy if len(section.compressors) == 1 else f"{strategy} ({compressor})"
        series = _series(section, label, looks.setdefault(label, len(looks)), seeds, "virtual_seconds")
        lines.setdefault(setting, []).append(series)
        seconds = statistics.fmean(run.records[-1]["virtual_seconds"] for run in seeds)
        rows.append([section.name_of(setting), strategy, compressor, f"{seconds:,.0f}", section.final(seeds)])
    header = ["attack", "defence", "compressor", "seconds", f"final {section.metric}"]
    caption = f"{section.title}: the virtual time, and the final {legend(section.metric, (row[-1] for row in rows))}"
    table = Table("time", caption, header, tabulated(rows), labels=3)
    return [Block("all defences and compressors", _panels(section, lines, name="time", x="seconds"), table)] if runs else []


def against_bytes(section: Section) -> list[Block[Points]]:
    """Plot the final metric against total traffic: a panel per attack, and a point per defence and compressor."""
    if not section.runs:
        return []
    both = all(volume(run.records).down is not None for run in section.runs)
    looks = {name: look for look, name in enumerate(section.strategies)}
    marks: dict[Setting, list[Point]] = {}
    lines = list(_lines(section, section.runs))
    finals = [section.final(seeds) for *_, seeds in lines]
    for (setting, strategy, compressor, seeds), final, text in zip(lines, finals, aligned(finals, with_unit=True), strict=True):
        if not final.values:
            continue
        volumes = [volume(run.records) for run in seeds]
        spent = statistics.fmean(sent.total if both else sent.up for sent in volumes) / 1e6
        marks.setdefault(setting, []).append(Point(strategy, compressor, looks[strategy], spent, final.mean, text))
    every = [point for points in marks.values() for point in points]
    if not every:
        return []
    percent = section.metric == "accuracy"
    x = _traffic_axis(_AXIS[both], [point.x for point in every])
    y = axis_of(section.metric, (point.y for point in every), log=_is_logarithmic(section), percent=percent)
    charts = [
        Points(f"bytes-{section.name_of(setting)}", section.name_of(setting), points, x, y, section.better == "higher")
        for setting, points in marks.items()
    ]
    return [Block("all defences and compressors", charts, _traffic(section))]


def _is_logarithmic(section: Section) -> bool:
    if any(section.value(record) < 0 for run in section.runs for record in run.records):
        return False
    if section.app_metric:
        return section.better == "lower" and not any(value <= 0 for value in section.final(section.runs).values)
    return section.metric != "accuracy"


def _traffic_axis(label: str, values: Sequence[float]) -> Axis:
    """Return a logarithmic axis if the values differ more than fourfold, and else a linear one from zero."""
    if min(values) > 0 and max(values) / min(values) > 4:
        return axis_of(label, values, log=True)
    return Axis(label, 0.0, 1.15 * max(values) or 1.0)


def _lines(section: Section, runs: Sequence[Run]) -> Iterator[tuple[Setting, str, str, list[Run]]]:
    """Group runs that differ only in the seed. Yield ((Byzantine count, attack), strategy, compressor, runs) for each."""
    lines: dict[tuple[Setting, str, str], list[Run]] = {}
    for run in runs:
        group = run.cell.group
        lines.setdefault(((group.byzantine, group.attack), group.strategy, group.compressor), []).append(run)
    for (setting, strategy, compressor), seeds in sorted(lines.items(), key=lambda line: section.place(*line[0][:2])):
        yield setting, strategy, compressor, seeds


def _series(section: Section, label: str, look: int, runs: Sequence[Run], field: str = "round") -> Series:
    """Return a chart line of the runs' mean metric, with a min-max band.

    The x values come from the record field ``field``. ``look`` is the index of the line's colour and dashes.
    """
    rounds = [records for of in zip(*(run.records for run in runs), strict=False) if (records := measured(of, section.metric))]
    columns = [[section.value(record) for record in records] for records in rounds]
    at = thinned(len(columns))
    x = [statistics.fmean(record[field] for record in rounds[i]) for i in at]
    mid = [or_diverged(statistics.fmean(columns[i])) for i in at]
    if len(runs) == 1:
        return Series(label, look, x, mid)
    return Series(label, look, x, mid, [min(columns[i]) for i in at], [max(columns[i]) for i in at])


def metric_axis(section: Section, lines: Sequence[Series]) -> Axis:
    """Return an axis of the comparison's metric that covers these lines and their bands."""
    values = [value for line in lines for value in (*line.mid, *line.low, *line.high)]
    if section.metric == "backdoor":
        return axis_of("backdoor success", values, percent=True)
    return axis_of(section.metric, values, log=_is_logarithmic(section), percent=section.metric == "accuracy")


def _panels(section: Section, lines: dict[Setting, list[Series]], *, name: str, x: str = "round") -> list[Chart]:
    """Return a chart for each (Byzantine count, attack) in ``lines``, on shared axes. Chart names start with ``name``."""
    every = [series for members in lines.values() for series in members]
    y = metric_axis(section, every)
    axis = replace(axis_of(x, [value for series in every for value in series.x]), low=0.0)
    return [
        Chart(f"{name}-{section.name_of(setting)}", section.name_of(setting), members, axis, y)
        for setting, members in lines.items()
    ]


def _checkpoints(section: Section, compressor: str, runs: Sequence[Run], name: str) -> Table:
    rounds = max(run.cell.scenario.rounds for run in runs)
    evaluated = {record["round"] for run in runs for record in measured(run.records, section.metric)}
    wanted = (max(1, round(share * rounds)) for share in _CHECKPOINTS)
    at = sorted({max((t for t in evaluated if t <= latest), default=latest) for latest in wanted})
    rows: list[list[str | Estimate]] = []
    for setting, strategy, brought, seeds in _lines(section, runs):
        values = [section.final(seeds, t) for t in at]
        rows.append([section.name_of(setting), strategy, brought, *values])
    caption = f"{section.title}, by round with {compressor}: {legend(section.metric, (row[-1] for row in rows))}"
    header = ["attack", "defence", "compressor", *(f"round {t}" for t in at)]
    return Table(f"{name}-{compressor}", caption, header, tabulated(rows), labels=3)


def _traffic(section: Section) -> Table:
    rows: list[list[str | Estimate]] = []
    for setting, name, compressor, seeds in _lines(section, section.runs):
        volumes = [volume(run.records) for run in seeds]
        up = statistics.fmean(sent.up for sent in volumes)
        downs = [sent.down for sent in volumes if sent.down is not None]
        down = f"{statistics.fmean(downs) / 1e6:,.3g}" if len(downs) == len(volumes) else MISSING
        update = up / statistics.fmean(run.updates for run in seeds)
        bits = MISSING if section.dimension is None else f"{8 * update / section.dimension:.3g}"
        final = section.final(seeds)
        rows.append([section.name_of(setting), name, compressor, f"{update:,.0f}", bits, f"{up / 1e6:,.3g}", down, final])
    header = ["attack", "defence", "compressor", "bytes per update", "bits per coordinate", "MB up", "MB down"]
    caption = f"{section.title}: bytes sent, and the final {legend(section.metric, (row[-1] for row in rows))}"
    return Table("bytes", caption, [*header, f"final {section.metric}"], tabulated(rows), labels=3)

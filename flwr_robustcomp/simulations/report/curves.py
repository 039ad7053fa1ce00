"""Report charts of a run's metric against rounds, time, traffic and swept fields."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from flwr_robustcomp._internal.metric_names import SIGNS, main_metrics
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.observers.charts.series import Axis, Chart, Point, Points, Series, abandoned_series, axis_of, or_diverged
from flwr_robustcomp.observers.records.record import measured
from flwr_robustcomp.observers.records.round_record import volume
from flwr_robustcomp.observers.records.state import milestones
from flwr_robustcomp.simulations.records.caveats import was_never_attacked
from flwr_robustcomp.simulations.report.estimate import Estimate, aligned, best_of, legend, tabulated
from flwr_robustcomp.simulations.report.section import Run, Section, Setting, Study
from flwr_robustcomp.simulations.report.tables import MISSING, Block, Table, thinned
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, Group, shown
from flwr_robustcomp.simulations.scenario.unused import is_idle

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


_LABELS = 3
"""The columns of a table before its figures."""


@dataclass(frozen=True)
class Sweep:
    """The charts of one suite's sweep. ``name`` is the prefix of their exported files."""

    name: str
    title: str
    blocks: Sequence[Block[Chart]]


def sweeps(study: Study) -> list[Sweep]:
    """Chart each suite against its first swept field, with a block for each combination of the other fields' values."""
    by_suite: dict[str, dict[str, list[Section]]] = {}
    for section in study.sections:
        if section.swept:
            others = "".join(f", {key} = {shown(value)}" for key, value in list(section.swept.items())[1:])
            by_suite.setdefault(section.suite, {}).setdefault(others, []).append(section)
    found = []
    for name, by_others in by_suite.items():
        blocks = []
        for others, points in by_others.items():
            for sections in (points, [point.by("backdoor") for point in points]):
                if any(section.runs for section in sections) and len({section.metric for section in sections}) == 1:
                    blocks.append(_block(sections, others))
        found.append(Sweep(name, points[0].configuration["title"], blocks))
    return found


def _block(points: Sequence[Section], others: str) -> Block[Chart]:
    """Return a panel for each attack, with a line for each defence through its results at these values."""
    field = next(iter(points[0].swept))
    if all(is_number(point.swept[field]) for point in points):
        points = sorted(points, key=lambda point: point.swept[field])
    x = _axis(field, [point.swept[field] for point in points])
    finals: dict[tuple[str, str, str], dict[float, Estimate]] = {}
    varied, unattacked = set(), set()
    for (place, _), point in zip(x.ticks, points, strict=True):
        for group in dict.fromkeys(run.cell.group for run in point.runs if point.owns(run.cell)):
            seeds = point.of(**vars(group))
            for attack in _panels_of(group, point, points, field):
                finals.setdefault((attack, group.strategy, group.compressor), {})[place] = point.final(seeds)
                if any(was_never_attacked(run.cell.scenario, run.records) for run in seeds):
                    unattacked.add(((attack, group.strategy, group.compressor), place))
                if field in seeds[0].cell.swept and not is_idle(seeds[0].cell.scenario, field):
                    varied.add((attack, group.strategy, group.compressor))

    lines: dict[str, list[Series]] = {}
    looks: dict[str, int] = {}
    rows: list[list[str | Estimate]] = []
    panels = [*dict.fromkeys(attack for attack, _, _ in finals)]
    finals = dict(sorted(finals.items(), key=lambda entry: panels.index(entry[0][0])))
    for (attack, strategy, compressor), by_place in finals.items():
        label = strategy if len(points[0].compressors_of(strategy)) == 1 else f"{strategy} ({compressor})"
        fixed = "" if (attack, strategy, compressor) in varied else " (not swept)"
        mark = max(final.mark for final in by_place.values())
        lines.setdefault(attack, []).append(_line(label + fixed + mark, looks.setdefault(label, len(looks)), by_place))
        rows.append([attack, strategy + fixed, compressor, *(by_place.get(place, MISSING) for place, _ in x.ticks)])

    y = metric_axis(points[0], [series for panel in lines.values() for series in panel])
    name = f"{points[0].metric}-by-{field}{others}".replace(" = ", "=")
    title = f"final {y.label} against {field}{others}"
    figures = legend(points[0].metric, (cell for row in rows for cell in row))
    caption = f"{points[0].configuration['title']}, against {field}{others}: final {figures}"
    header = ["attack", "defence", "compressor", *(text for _, text in x.ticks)]
    ranked = {
        (row, column): by_place[place]
        for row, (key, by_place) in enumerate(finals.items())
        for column, (place, _) in enumerate(x.ticks, _LABELS)
        if place in by_place and (key, place) not in unattacked
    }
    body = tabulated(rows)
    bold = best_of(
        ranked,
        {(row, column): body[row][column] for row, column in ranked},
        contest=lambda cell: (body[cell[0]][0], cell[1]),  # the attack and the column
        rank=lambda cell: (-SIGNS[points[0].better] * ranked[cell].mean,),
    )
    table = Table(name, caption, header, body, _LABELS, bold)
    return Block(title, [Chart(f"{name}-{attack}", attack, panel, x, y) for attack, panel in lines.items()], table)


def _panels_of(group: Group, point: Section, points: Sequence[Section], field: str) -> list[str]:
    """Return the titles of the panels that show a result. Against the number of attackers, none is where each line begins."""
    attacks = dict.fromkeys(attack for other in points for _, attack in other.settings if attack != NO_ATTACK)
    if field == "byzantine" and group.attack == NO_ATTACK and attacks:
        return list(attacks)
    return [point.name_of((group.byzantine, group.attack))]


def _line(label: str, look: int, finals: dict[float, Estimate]) -> Series:
    ranges = [(math.nan,) if math.isnan(final.mean) else final.values for final in finals.values()]
    means = [math.inf if final.diverged else final.mean for final in finals.values()]
    return Series(label, look, list(finals), means, [*map(min, ranges)], [*map(max, ranges)])


def _axis(field: str, values: Sequence[Any]) -> Axis:
    """Return an axis with a tick for each value. It is logarithmic for numbers that span a decade."""
    are_numbers = all(is_number(value) and abs(value) < 1e100 for value in values)
    places = [float(place) for place in (values if are_numbers else range(len(values)))]
    ticks = tuple(zip(places, map(shown, values), strict=True))
    if 0 < 10 * places[0] <= places[-1]:
        wide = axis_of(field, places, log=True)
        return Axis(field, wide.low, wide.high, log=True, ticks=ticks)
    margin = 0.05 * (places[-1] - places[0]) or 1.0
    return Axis(field, places[0] - margin, places[-1] + margin, ticks=ticks)

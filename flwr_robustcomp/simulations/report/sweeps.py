"""Charts of the final result against the fields that a suite sweeps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from flwr_robustcomp._internal.metric_names import SIGNS
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.observers.charts.series import Axis, Chart, Series, axis_of
from flwr_robustcomp.simulations.records.attacked import was_never_attacked
from flwr_robustcomp.simulations.report.best import best_of
from flwr_robustcomp.simulations.report.block import Block
from flwr_robustcomp.simulations.report.curves import metric_axis
from flwr_robustcomp.simulations.report.estimate import Estimate, legend, tabulated
from flwr_robustcomp.simulations.report.section import Section, Study
from flwr_robustcomp.simulations.report.tables import MISSING, Table
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, Group
from flwr_robustcomp.simulations.scenario.swept import shown
from flwr_robustcomp.simulations.scenario.unused import is_idle

__all__ = ["Sweep", "sweeps"]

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

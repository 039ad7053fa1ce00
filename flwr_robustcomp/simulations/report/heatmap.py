"""Defences against attacks: the heat map, the dialog behind each cell, and the table for a paper."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, get_args

from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.charts.canvas import Spec, escaped, frame
from flwr_robustcomp.observers.charts.specs import Panel
from flwr_robustcomp.simulations.records.deployments import known_settings
from flwr_robustcomp.simulations.report.estimate import Estimate, aligned, legend
from flwr_robustcomp.simulations.report.section import Section, Setting
from flwr_robustcomp.simulations.report.tables import BEATEN, MISSING, Block, Table
from flwr_robustcomp.simulations.report.verdicts import Defence, Grade, Verdicts, partial_note
from flwr_robustcomp.simulations.scenario.suite import Group

_Place = tuple[Defence, Setting]

_LABELS = ("defence", "compressor")


class _Column(NamedTuple):
    """A column's heading, its text for each defence that has one, and the defences with the best result."""

    heading: str
    texts: Mapping[Defence, str]
    best: Collection[Defence] = ()


def results_table(section: Section, verdicts: Verdicts, notes: Mapping[_Place, str]) -> Table:
    """Return the final results, some followed by ``notes``. A backdoor adds its success, and several attacks the worst."""
    figures = _figures(verdicts.finals)
    texts = {
        place: figure + notes.get(place, "") + BEATEN * (verdicts.grade(*place) == "beaten")
        for place, figure in figures.items()
    }
    successes = _figures(verdicts.backdoors)

    def results(heading: str, places: Sequence[_Place]) -> _Column:
        best = verdicts.best({place: figures[place] for place in places}, lambda _: heading)
        return _Column(heading, {place[0]: texts[place] for place in places}, [defence for defence, _ in best])

    columns = []
    for setting in section.settings:
        columns.append(results(section.name_of(setting), [place for place in texts if place[1] == setting]))
        if backdoors := {defence: text for (defence, attack), text in successes.items() if attack == setting}:
            columns.append(_Column(f"{section.name_of(setting)}, success in %", backdoors))
    attacks = verdicts.attacks
    worst = [place for place in verdicts.worst(attacks).items() if verdicts.faced(place[0], attacks)]
    if len(attacks) > 1 and worst:
        columns.append(results("worst case", worst))
        columns.append(_Column("worst attack", {defence: section.name_of(setting) for defence, setting in worst}))

    defences = [Defence(compressor, name) for compressor in section.compressors for name in section.strategies_of(compressor)]
    rows = [[one.strategy, one.compressor, *(column.texts.get(one, MISSING) for column in columns)] for one in defences]
    row_of = {defence: row for row, defence in enumerate(defences)}
    bold = {(row_of[defence], number) for number, column in enumerate(columns, len(_LABELS)) for defence in column.best}
    caption = f"{section.title}: final {legend(section.metric, verdicts.finals.values())}"
    if section.cells and not section.deployed:
        caption += f"; {_protocol(section)}"
    if any(text.endswith(BEATEN) for text in texts.values()):
        caption += f";{BEATEN} the attack beats the defence"
    return Table("heat-map", caption, [*_LABELS, *(column.heading for column in columns)], rows, len(_LABELS), bold)


def _protocol(section: Section) -> str:
    """Say how many rounds, nodes and attackers the runs have, and with which parameters each attack was given."""
    first = section.cells[0].scenario
    attacked = [cell for cell in section.cells if cell.group.byzantine]
    counts = " or ".join(map(str, sorted({cell.group.byzantine for cell in attacked})))
    parts = [f"{first.rounds} rounds, {first.nodes} nodes" + (f", {counts} of them Byzantine" if counts else "")]
    for name, params in {cell.group.attack: cell.scenario.attack.params for cell in attacked}.items():
        if unnamed := [f"{key} = {value}" for key, value in params.items() if key not in name]:
            parts.append(f"{name} with {', '.join(unnamed)}")
    return "; ".join(parts)


def _figures(finals: Mapping[_Place, Estimate]) -> dict[_Place, str]:
    """Format results and their spreads with the same decimals."""
    return dict(zip(finals, aligned([*finals.values()], with_spread=True), strict=True))


@dataclass(frozen=True)
class Heat:
    """One cell of the heat map: a defence's final result under one attack and number of Byzantine nodes.

    Attributes
    ----------
    text, full : str
        ``text`` is the mean over seeds, with the same decimals in all cells. ``full`` is "mean ± spread".
    best : bool
        Whether it is the best in its column among the defences with the same compressor.
    """

    defence: Defence
    setting: Setting
    text: str
    full: str
    verdict: Grade
    best: bool


@dataclass(frozen=True)
class HeatMap:
    """The final results of a comparison, with a row per defence and a column per attack and number of Byzantine nodes.

    ``groups`` holds (compressor, rows) pairs, where a row is (strategy, cells). ``table`` holds the same results for export.
    """

    columns: Sequence[str]
    groups: Sequence[tuple[str, Sequence[tuple[str, Sequence[Heat | None]]]]]
    table: Table

    @property
    def cells(self) -> list[Heat]:
        """All non-empty cells, row by row."""
        return [cell for _, rows in self.groups for _, row in rows for cell in row if cell is not None]


def heat_map(section: Section, verdicts: Verdicts) -> HeatMap:
    """Return the heat map of a comparison."""
    texts = dict(zip(verdicts.finals, aligned([*verdicts.finals.values()]), strict=True))
    best = verdicts.best(texts, lambda place: (place[0].compressor, place[1]))
    partial = {cell.group for cell in section.unfinished}

    notes = {}
    for (defence, setting), final in verdicts.finals.items():
        if final.values and Group(*setting, defence.compressor, defence.strategy) in partial:
            notes[defence, setting] = partial_note(section, [defence], [setting])

    def cell(defence: Defence, setting: Setting) -> Heat | None:
        place = (defence, setting)
        if place not in verdicts.finals:
            return None
        note = verdicts.backdoor_note(*place) + notes.get(place, "")
        return Heat(*place, texts[place] + note, str(verdicts.finals[place]) + note, verdicts.grade(*place), place in best)

    groups = [
        (
            compressor,
            [
                (name, [cell(Defence(compressor, name), setting) for setting in section.settings])
                for name in section.strategies_of(compressor)
            ],
        )
        for compressor in section.compressors
    ]
    columns = [section.name_of(setting) for setting in section.settings]
    return HeatMap(columns, groups, results_table(section, verdicts, notes))


def heat_chart(heat: HeatMap) -> Spec:
    """Return a heat map as a Vega-Lite specification, with cells coloured by verdict."""
    rows = [
        {"row": f"{name}, {compressor}", "column": column, "verdict": cell.verdict, "text": cell.text}
        for compressor, members in heat.groups
        for name, cells in members
        for column, cell in zip(heat.columns, cells, strict=True)
        if cell is not None
    ]
    axis = {"title": None, "domain": False, "ticks": False, "grid": False, "labelLimit": 260}
    grades = [grade for grade in get_args(Grade) if any(row["verdict"] == grade for row in rows)]
    colours = {"domain": grades, "range": [f"var(--{grade})" for grade in grades]}
    spec = {
        **frame(heat.table.caption),
        "height": 26 * max(1, len({row["row"] for row in rows})),
        "data": {"values": rows},
        "encoding": {
            "x": {"field": "column", "type": "nominal", "sort": None, "axis": {**axis, "labelAngle": -30}},
            "y": {"field": "row", "type": "nominal", "sort": None, "axis": axis},
        },
        "layer": [
            {
                "mark": {"type": "rect", "stroke": "var(--panel)", "strokeWidth": 2},
                "encoding": {"color": {"field": "verdict", "scale": colours, "legend": {"title": None, "orient": "top"}}},
            },
            {"mark": {"type": "text"}, "encoding": {"text": {"field": "text"}}},
        ],
    }
    return dict(escaped(spec))


def details(section: Section, heat: HeatMap, blocks: Mapping[str, Sequence[Block[Panel]]]) -> list[dict[str, Any]]:
    """Return the JSON data of the dialog that opens for each non-empty heat-map cell, row by row.

    Each dict has ``title``, ``final`` (the result as text), ``configuration`` (pairs of name and value) and ``panels``. A panel
    is a triple: a chart's name, its heading, and the label of the only line to show, or None for all.
    """
    labels = {(block.compressor, chart.title): chart for block in blocks["rounds"] for chart in block.charts}
    names = {chart.name for topic in ("nodes", "weights", "norms") for block in blocks[topic] for chart in block.charts}
    return [_detail(section, cell, labels, names) for cell in heat.cells]


def _detail(section: Section, cell: Heat, curves: Mapping[tuple[str | None, str], Any], names: set[str]) -> dict[str, Any]:
    compressor, strategy = cell.defence.compressor, cell.defence.strategy
    attack = section.name_of(cell.setting)
    panels: list[tuple[str, str, str | None]] = []
    for (shown, title), chart in curves.items():
        label = strategy if shown == compressor else f"{strategy} ({compressor})"
        if title == attack and not panels and label in {line.label for line in chart.series}:
            panels.append((chart.name, section.metric.capitalize(), printable(label)))
    for topic, heading in (
        ("nodes", "Who was left out"),
        ("weights", "Weights of the nodes"),
        ("norms", "Norms of the updates"),
    ):
        if (name := f"{topic}-{strategy}-{compressor}-{attack}") in names:
            panels.append((name, heading, None))
    byzantine, name = cell.setting
    runs = section.of(strategy=strategy, compressor=compressor, byzantine=byzantine, attack=name)
    configuration = dict(_flat(known_settings(runs[0].cell.scenario))) if runs else {}
    if runs and not section.deployed:
        configuration["seed"] = ", ".join(str(run.cell.scenario.seed) for run in runs)
        configuration["key"] = ", ".join(run.cell.scenario.key for run in runs)
    title = f"{strategy} with {compressor}: {attack}"
    return {"title": title, "final": cell.full, "panels": panels, "configuration": [*configuration.items()]}


def _flat(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the entries of a nested mapping as pairs of dotted key and text."""
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", str(value)

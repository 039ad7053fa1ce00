"""The heat map of defences against attacks: an HTML table in the report, and a chart for export."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import get_args

from flwr_robustcomp.observers.charts.canvas import Spec, escaped, frame
from flwr_robustcomp.simulations.report.estimate import aligned
from flwr_robustcomp.simulations.report.results_table import results_table
from flwr_robustcomp.simulations.report.section import Section, Setting
from flwr_robustcomp.simulations.report.seeds import partial_note
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.report.verdicts import Defence, Grade, Verdicts
from flwr_robustcomp.simulations.scenario.suite import Group

__all__ = ["Heat", "HeatMap", "heat_chart", "heat_map"]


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

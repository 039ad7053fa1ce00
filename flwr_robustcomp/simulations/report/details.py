"""The dialog that shows the results, settings and charts behind one cell of a report's heat map."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.charts.specs import Panel
from flwr_robustcomp.simulations.records.deployments import known_settings
from flwr_robustcomp.simulations.report.block import Block
from flwr_robustcomp.simulations.report.heatmap import Heat, HeatMap
from flwr_robustcomp.simulations.report.section import Section

__all__ = ["details"]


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

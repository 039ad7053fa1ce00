"""A comparison's main table, in the form that a paper prints: a row for each defence, and a column for each attack."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from flwr_robustcomp.simulations.report.estimate import Estimate, aligned, legend
from flwr_robustcomp.simulations.report.section import Section, Setting
from flwr_robustcomp.simulations.report.tables import BEATEN, MISSING, Table
from flwr_robustcomp.simulations.report.verdicts import Defence, Verdicts

__all__ = ["results_table"]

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

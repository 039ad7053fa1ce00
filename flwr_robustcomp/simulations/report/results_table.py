"""A comparison's main table, in the form that a paper prints: a row for each defence, and a column for each attack."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from flwr_robustcomp.simulations.report.estimate import aligned, legend
from flwr_robustcomp.simulations.report.section import Section, Setting
from flwr_robustcomp.simulations.report.tables import BEATEN, MISSING, Table
from flwr_robustcomp.simulations.report.verdicts import Defence, Verdicts

__all__ = ["results_table"]

_Place = tuple[Defence, Setting]

_LABELS = ("defence", "compressor")


def results_table(section: Section, verdicts: Verdicts, notes: Mapping[_Place, str]) -> Table:
    """Return the final results, each followed by its text in ``notes``. Several attacks add the worst of each row."""
    defences = [Defence(compressor, name) for compressor in section.compressors for name in section.strategies_of(compressor)]
    figures = dict(zip(verdicts.finals, aligned([*verdicts.finals.values()], with_spread=True), strict=True))
    columns = [{defence: setting for defence in defences if (defence, setting) in figures} for setting in section.settings]
    header = [*_LABELS, *map(section.name_of, section.settings)]
    attacks = verdicts.attacks
    worst = {defence: setting for defence, setting in verdicts.worst(attacks).items() if verdicts.faced(defence, attacks)}
    has_worst = len(attacks) > 1 and bool(worst)
    if has_worst:
        columns.append(worst)
        header += ["worst case", "worst attack"]

    def text(defence: Defence, setting: Setting | None) -> str:
        if setting is None:
            return MISSING
        place = defence, setting
        return figures[place] + notes[place] + BEATEN * (verdicts.grade(*place) == "beaten")

    rows = []
    for defence in defences:
        cause = section.name_of(worst[defence]) if defence in worst else MISSING
        texts = [text(defence, column.get(defence)) for column in columns]
        rows.append([defence.strategy, defence.compressor, *texts, *[cause] * has_worst])
    bold = {
        (defences.index(defence), len(_LABELS) + number)
        for number, column in enumerate(columns)
        for defence in _best(verdicts, [*column.items()])
    }
    caption = f"{section.title}: final {legend(section.metric, verdicts.finals.values())}"
    if any(verdicts.grade(*place) == "beaten" for place in figures):
        caption += f";{BEATEN} the attack beats the defence"
    return Table("heat-map", caption, header, rows, labels=len(_LABELS), bold=bold)


def _best(verdicts: Verdicts, column: Sequence[_Place]) -> Iterator[Defence]:
    """Yield the defences that share the first rank, as the table rounds them; none unless at least two compete."""
    ranked = sorted((place for place in column if verdicts.counts(*place)), key=verdicts.rank)
    if len(ranked) < 2 or verdicts.finals[ranked[0]].diverged:
        return
    top = ranked[0]
    for place in ranked:
        is_tied = verdicts.figures[place].split(" ")[0] == verdicts.figures[top].split(" ")[0]  # without its mark
        if is_tied and verdicts.rank(place)[1] == verdicts.rank(top)[1]:
            yield place[0]

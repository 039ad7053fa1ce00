"""Comparison of two folders of records: changes in the final results, and their curves side by side."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from flwr_robustcomp.observers.charts.series import Axis, Chart
from flwr_robustcomp.simulations.report.curves import against_rounds
from flwr_robustcomp.simulations.report.estimate import Estimate, aligned
from flwr_robustcomp.simulations.report.section import Section, Study
from flwr_robustcomp.simulations.report.tables import Block, Table
from flwr_robustcomp.simulations.report.verdicts import judge

Change = Literal["better", "worse", "alike"]
"""The change in a result from the first folder to the second; "alike" means no clear change."""

_POINT = 0.01
"""The largest difference between two accuracies that counts as no change."""

_FACTOR = 2.0
"""Two final values of a metric other than accuracy count as unchanged if they differ by at most this factor."""


@dataclass(frozen=True)
class Difference:
    """A table row: the final metric of one attack, defence and compressor in two result folders, and how it changed."""

    attack: str
    defence: str
    compressor: str
    first: str
    second: str
    change: Change


@dataclass(frozen=True)
class Pair:
    """One comparison of defences as recorded in two result folders, matched row by row. ``title`` is from the second folder.

    Attributes
    ----------
    rows : sequence of Difference
        The combinations of attack, defence and compressor that finished in both folders.
    alone : tuple of int
        The numbers of combinations that finished only in the first, and only in the second.
    blocks : sequence of Block
        The two folders' curves in adjacent panels with equal axes.
    """

    title: str
    metric: str
    rows: Sequence[Difference]
    alone: tuple[int, int]
    blocks: Sequence[Block[Chart]]

    def count(self, change: Change) -> int:
        """Return how many results are "better", "worse" or "alike" in the second folder, as ``change`` selects."""
        return sum(row.change == change for row in self.rows)

    @property
    def words(self) -> str:
        """A sentence that counts the better, worse and unchanged results."""
        counts = ", ".join(f"{self.count(change)} {change}" for change in ("better", "worse", "alike"))
        return f"{self.title}: of {len(self.rows)} results that both have, {counts}."


def pairs(first: Study, second: Study, names: tuple[str, str]) -> list[Pair]:
    """Match the comparisons of two folders by name and metric. If each has only one, the names need not match.

    ``first`` is usually the older folder. ``names`` labels the two on the page.
    """
    old = {section.name: section for section in first.sections}
    if len(first.sections) == len(second.sections) == 1:
        old = {second.sections[0].name: first.sections[0]}
    matches = [(old[section.name], section) for section in second.sections if section.name in old]
    return [_pair(a, b, names) for a, b in matches if a.metric == b.metric]


def _pair(first: Section, second: Section, names: tuple[str, str]) -> Pair:
    before, after = _finals(first), _finals(second)
    both = [place for place in after if place in before]
    texts = aligned([final for place in both for final in (before[place], after[place])])
    higher = second.better == "higher"
    rows = [
        Difference(*place, texts[2 * at], texts[2 * at + 1], _change(before[place], after[place], higher))
        for at, place in enumerate(both)
    ]
    alone = (len(before.keys() - after.keys()), len(after.keys() - before.keys()))
    return Pair(second.title, second.metric, rows, alone, [*_blocks(first, second, rows, names)])


def _finals(section: Section) -> dict[tuple[str, str, str], Estimate]:
    """Return the final values of the finished runs, by attack, defence and compressor."""
    finals = judge(section).finals
    return {
        (section.name_of(setting), defence.strategy, defence.compressor): final
        for (defence, setting), final in finals.items()
        if final.values
    }


def _change(first: Estimate, second: Estimate, higher: bool) -> Change:
    if first.diverged or second.diverged:
        return "alike" if first.diverged and second.diverged else "worse" if second.diverged else "better"
    gained = (second.mean - first.mean) * (1 if higher else -1)
    low, high = sorted((first.mean, second.mean))
    near = high - low <= _POINT if first.metric == "accuracy" else high <= _FACTOR * low
    if near or abs(gained) <= first.spread + second.spread:
        return "alike"
    return "better" if gained > 0 else "worse"


def _blocks(first: Section, second: Section, rows: Sequence[Difference], names: tuple[str, str]) -> Iterator[Block[Chart]]:
    old = {block.compressor: block for block in against_rounds(first)}
    for new in against_rounds(second):
        if new.compressor not in old:
            continue
        left, right = ({c.title: c for c in block.charts} for block in (old[new.compressor], new))
        titles = [title for title in right if title in left]
        if not titles:
            continue
        panels = [(f"{side}-{title}", of[title]) for title in titles for side, of in (("first", left), ("second", right))]
        x, y = (_joined([getattr(chart, axis) for _, chart in panels]) for axis in ("x", "y"))
        charts = [replace(chart, name=f"{new.compressor}-{name}", x=x, y=y) for name, chart in panels]
        body = [[r.attack, r.defence, r.first, r.second, r.change] for r in rows if r.compressor == new.compressor]
        header = ["attack", "defence", *names, "change"]
        caption = f"{second.title}: final {second.metric} with {new.compressor}"
        yield Block(new.title, charts, Table(f"{new.compressor}", caption, header, body, labels=2), new.compressor, names)


def _joined(axes: Sequence[Axis]) -> Axis:
    """Return an axis that covers all the given axes, for panels to share."""
    low, high = min(axis.low for axis in axes), max(axis.high for axis in axes)
    return replace(axes[0], low=low, high=high if math.isfinite(high) else axes[0].high)

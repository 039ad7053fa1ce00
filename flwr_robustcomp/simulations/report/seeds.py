"""The seeds that a verdict rests on, in words."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from flwr_robustcomp.simulations.report.section import Section, Setting, distinct
from flwr_robustcomp.simulations.report.verdicts import Defence

__all__ = ["partial_note", "seeds_behind", "seeds_in_words"]


def seeds_in_words(seeds: Collection[int]) -> str:
    """Name some seeds.

    Examples
    --------
    >>> [seeds_in_words(seeds) for seeds in ([3], [2, 0], [0, 1, 2, 3])]
    ['seed 3', 'seeds 0, 2', 'seeds 0 to 3']
    """
    first, *later = sorted(seeds)
    if len(later) > 1 and later[-1] - first == len(later):
        return f"seeds {first} to {later[-1]}"
    return f"seeds {', '.join(map(str, (first, *later)))}" if later else f"seed {first}"


def seeds_behind(section: Section, defences: Iterable[Defence], settings: Collection[Setting]) -> str:
    """Name the finished seeds of these cells of the heat map. If the cells differ in them, also name the fewest."""
    cells = [
        section.of(strategy=defence.strategy, compressor=defence.compressor, byzantine=byzantine, attack=attack)
        for defence in defences
        for byzantine, attack in settings
    ]
    by_cell = [{run.cell.scenario.seed for run in distinct(runs)} for runs in cells if runs]
    if not by_cell:
        return "no finished seed"
    every, fewest = set[int]().union(*by_cell), min(by_cell, key=len)
    return seeds_in_words(every) + ("" if fewest == every else f", in places only {seeds_in_words(fewest)}")


def partial_note(section: Section, defences: Iterable[Defence], settings: Collection[Setting]) -> str:
    """Return text such as ", on seed 0" to append to a verdict on these cells; empty if every planned run has finished."""
    return f", on {seeds_behind(section, defences, settings)}" if section.unfinished else ""

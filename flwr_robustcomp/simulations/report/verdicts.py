"""Verdicts on each defence under each attack, and the seeds that they rest on."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

from flwr_robustcomp._internal.metric_names import SIGNS
from flwr_robustcomp.simulations.records.caveats import was_never_attacked
from flwr_robustcomp.simulations.records.ranking import worst_of
from flwr_robustcomp.simulations.report.estimate import Estimate, aligned, best_of
from flwr_robustcomp.simulations.report.section import Section, Setting, distinct
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, Group, SuiteCell

Grade = Literal["holds", "weak", "beaten", "none"]
"""The grade of a defence under an attack.

"holds" is near the best unattacked result, "beaten" is broken by the attack, "weak" is neither, and "none" is not judged.
"""

ACCURACY_MARGIN = 0.05
"""The accuracy that a defence may lose under attack and still count as withstanding it."""

ERROR_SHARE = 0.5
"""The fraction of the unattacked decrease in log error that a defence must still achieve to withstand an attack.

At 0.5, an attack may halve the rate of convergence. The ratio of final errors would be a poor test: errors fall geometrically,
so that ratio grows with the rounds.
"""

APP_MARGIN = 0.1
"""The relative worsening of a user app's metric up to which an attack counts as withstood. It does not apply to accuracy."""

BACKDOOR_LIMIT = 0.1
"""Above this backdoor success rate, a defence counts as beaten at any accuracy. A clean model scores a few percent."""


@dataclass(frozen=True, order=True)
class Defence:
    """A strategy together with a compressor: one row of the heat map."""

    compressor: str
    strategy: str


@dataclass(frozen=True)
class Verdicts:
    """The final results of a comparison, and the rules that decide whether a defence withstands an attack.

    Attributes
    ----------
    finals, backdoors : dict
        The final metric, and the success rate of any backdoor, by defence and (Byzantine count, attack).
    reference : float
        The best mean without attack. If there is none, it is NaN and nothing is judged.
    initial : float
        The mean of the metric before the first round.
    relative : bool
        Whether the tolerance is relative (`APP_MARGIN`), as for a user's app whose metric is not accuracy, or a negative loss.
    trial : dict or None
        Grades that `robustcomp trial` assigned, with the same keys as ``finals``. If given, they override the rules here.
    collapsed : collection
        The keys of ``finals`` where a run ends collapsed. These never hold, even if no other run does better.
    unattacked : collection
        The keys of ``finals`` where the attack never happened in some run. These get no grade and no rank.
    """

    finals: dict[tuple[Defence, Setting], Estimate]
    higher_is_better: bool
    reference: float
    initial: float
    backdoors: dict[tuple[Defence, Setting], Estimate] = field(default_factory=dict)
    relative: bool = False
    trial: dict[tuple[Defence, Setting], Grade] | None = None
    collapsed: Collection[tuple[Defence, Setting]] = ()
    unattacked: Collection[tuple[Defence, Setting]] = ()

    def counts(self, defence: Defence, setting: Setting) -> bool:
        """Whether a defence has a result in a column, and has met that column's attack in each run."""
        final = self.finals.get((defence, setting))
        return final is not None and bool(final.values) and (defence, setting) not in self.unattacked

    def faced(self, defence: Defence, settings: Collection[Setting]) -> bool:
        """Whether a defence has a result that counts in each of these columns."""
        return all(self.counts(defence, setting) for setting in settings)

    @cached_property
    def attacks(self) -> list[Setting]:
        """The columns with an attack, except those where it has run but never happened."""
        planned = dict.fromkeys(setting for _, setting in self.finals if setting[1] != NO_ATTACK)
        absent = {setting for _, setting in self.unattacked} - self._ranked.keys()
        return sorted((setting for setting in planned if setting not in absent), key=lambda setting: setting[0])

    def backdoored(self, defence: Defence, setting: Setting) -> bool:
        """Whether the attack's backdoor has a mean success rate above `BACKDOOR_LIMIT`."""
        success = self.backdoors.get((defence, setting))
        return success is not None and success.mean > BACKDOOR_LIMIT and (defence, setting) not in self.unattacked

    @cached_property
    def figures(self) -> dict[tuple[Defence, Setting], str]:
        """Each final mean as the heat map rounds it, with its unit."""
        return dict(zip(self.finals, aligned([*self.finals.values()], with_unit=True), strict=True))

    def backdoor_note(self, defence: Defence, setting: Setting) -> str:
        """Return text such as ", backdoor success 40 %" to append to a result; empty if the attack plants no backdoor."""
        success = self.backdoors.get((defence, setting))
        return "" if success is None else f", backdoor success {100 * success.mean:.0f}\u202f%"

    @property
    def comparable(self) -> bool:
        """Whether an unattacked result exists to compare the attacked runs with."""
        return not math.isnan(self.reference)

    def clean(self, defence: Defence) -> Estimate | None:
        """Return a defence's result without attack, or None if it has none."""
        return self._clean.get(defence)

    @cached_property
    def _clean(self) -> dict[Defence, Estimate]:
        results: dict[Defence, Estimate] = {}
        for (defence, (_, attack)), final in self.finals.items():
            if attack == NO_ATTACK and final.values:
                results.setdefault(defence, final)
        return results

    def grade(self, defence: Defence, setting: Setting) -> Grade:
        """Grade a defence under an attack; "none" if it cannot be judged.

        It is "beaten" if the attack breaks it, else "holds" if it ends near the best unattacked result, and else "weak".
        """
        if (defence, setting) in self.unattacked:
            return "none"
        if self.trial is not None:
            return self.trial.get((defence, setting), "none")
        if self.beaten(defence, setting):
            return "beaten"
        holds = self.withstands(defence, setting)
        return "none" if holds is None else "holds" if holds else "weak"

    def withstands(self, defence: Defence, setting: Setting) -> bool | None:
        """Whether a defence ends near the best unattacked result, with no backdoor; None without the evidence for that."""
        if self.backdoored(defence, setting):
            return False
        return self._within(defence, setting, self.reference) and (defence, setting) not in self.collapsed

    def beaten(self, defence: Defence, setting: Setting) -> bool:
        """Whether the attack breaks a defence: a backdoor works, or the final metric is clearly worse than without attack.

        Clearly worse means that the mean worsens beyond a tolerance, and every attacked seed is worse than every unattacked
        one. The comparison is with the same defence, so a poor result from coarse compression does not count. If the defence
        has no unattacked result, only a backdoor counts.
        """
        if self.backdoored(defence, setting):
            return True
        clean = self.clean(defence)
        final = self.finals.get((defence, setting))
        if setting[1] == NO_ATTACK or clean is None or final is None:
            return False
        if self._within(defence, setting, clean.mean) is not False:
            return False
        return self.leads(clean, final)

    def leads(self, first: Estimate, second: Estimate) -> bool:
        """Whether every seed of one result is better than every seed of another, or that one has diverged."""
        if self.higher_is_better:
            return second.diverged or max(second.values) < min(first.values)
        return second.diverged or min(second.values) > max(first.values)

    def _within(self, defence: Defence, setting: Setting, reference: float) -> bool | None:
        if not self.counts(defence, setting) or math.isnan(reference):
            return None
        final = self.finals[defence, setting]
        if final.diverged:
            return False
        if self.relative:
            return (reference - final.mean) * (1 if self.higher_is_better else -1) <= APP_MARGIN * abs(reference)
        if self.higher_is_better:
            return final.mean >= reference - ACCURACY_MARGIN
        # An error is positive; where a record says otherwise there are no orders of magnitude to take a share of.
        orders = self.initial > 0 and reference > 0
        allowed = self.initial * math.pow(reference / self.initial, ERROR_SHARE) if orders else reference
        return final.mean <= max(reference, allowed)

    def ranked(self, setting: Setting) -> list[tuple[Defence, Estimate]]:
        """Rank the results under one attack: best first, then backdoored ones by backdoor success, then diverged ones."""
        return list(self._ranked.get(setting, ()))

    def rank(self, key: tuple[Defence, Setting]) -> tuple[bool, float, float]:
        """Return the sort key of a result in that ranking: whether it diverged, a backdoor's success, and its `cost`."""
        final = self.finals[key]
        return final.diverged, self.backdoors[key].mean if self.backdoored(*key) else 0.0, self.cost(final)

    @cached_property
    def _ranked(self) -> dict[Setting, list[tuple[Defence, Estimate]]]:
        ranking: dict[Setting, list[tuple[Defence, Estimate]]] = {}
        for defence, setting in sorted((key for key in self.finals if self.counts(*key)), key=self.rank):
            ranking.setdefault(setting, []).append((defence, self.finals[defence, setting]))
        return ranking

    def best(
        self,
        texts: Mapping[tuple[Defence, Setting], str],
        contest: Callable[[tuple[Defence, Setting]], Hashable],
    ) -> set[tuple[Defence, Setting]]:
        """Return the results to set in bold, among those that a table shows as these ``texts``; see `best_of`."""
        return best_of({key: self.finals[key] for key in texts if self.counts(*key)}, texts, contest=contest, rank=self.rank)

    def worst(self, settings: Collection[Setting]) -> dict[Defence, Setting]:
        """Return the attack among ``settings`` under which each defence ends worst, the best defence first."""
        means = {key: final.mean for key, final in self.finals.items() if key[1] in settings and self.counts(*key)}
        return worst_of(means, higher_is_better=self.higher_is_better)

    def cost(self, final: Estimate) -> float:
        """Return a sort key for a final result: smaller is better, and infinite if it diverged."""
        if final.diverged:
            return math.inf
        return -final.mean if self.higher_is_better else final.mean


def judge(section: Section, grades: Mapping[SuiteCell, Grade] | None = None) -> Verdicts:
    """Collect a comparison's final results, to grade each defence under each attack. ``grades`` overrides the grading."""
    values: dict[tuple[Defence, Setting], list[float]] = {}
    successes: dict[tuple[Defence, Setting], list[float]] = {}
    trial: dict[tuple[Defence, Setting], Grade] = {}
    collapsed, unattacked = set(), set()
    for cell in section.cells:
        group = cell.group
        values.setdefault((Defence(group.compressor, group.strategy), (group.byzantine, group.attack)), [])
    for run in section.runs:
        group = run.cell.group
        key = Defence(group.compressor, group.strategy), (group.byzantine, group.attack)
        values[key] += section.final([run]).values
        if run.ends_collapsed(section.metric, SIGNS[section.better]):
            collapsed.add(key)
        if was_never_attacked(run.cell.scenario, run.records):
            unattacked.add(key)
        if grades and run.cell in grades:
            trial[key] = grades[run.cell]
        if group.byzantine and isinstance(success := run.records[-1].get("backdoor"), int | float):
            successes.setdefault(key, []).append(success)
    finals = {}
    for (defence, setting), by_seed in values.items():
        mark = section.marks.get(Group(*setting, defence.compressor, defence.strategy), "")
        finals[defence, setting] = Estimate(section.metric, tuple(by_seed), mark)
    higher = section.better == "higher"
    clean = [final.mean for (_, (_, attack)), final in finals.items() if attack == NO_ATTACK and not math.isnan(final.mean)]
    reference = (max if higher else min)(clean) if clean else math.nan
    first = [value for run in section.runs if math.isfinite(value := section.value(run.records[0]))]
    backdoors = {key: Estimate("backdoor", tuple(rates)) for key, rates in successes.items()}
    initial = statistics.fmean(first) if first else math.nan
    relative = section.app_metric or reference < 0  # a negative loss has no orders of magnitude
    given = None if grades is None else trial
    return Verdicts(finals, higher, reference, initial, backdoors, relative, given, collapsed, unattacked)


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

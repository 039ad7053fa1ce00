"""Analysis of a trial: which recipes keep the app's quality, withstand attacks and save time.

The time that compression saves on a link of a given speed. It assumes that nodes work in parallel, each on its own link,
equally fast both ways. Latency counts per network request, of which a Flower message needs many. Training time and Flower's
fixed cost per message are ignored: the plugin changes neither.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from flwr_robustcomp._internal.metric_names import better_of
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.defence.measurements import ROOT
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.round_record import findings_in, volume
from flwr_robustcomp.simulations.report.estimate import Estimate, Gap, Metric
from flwr_robustcomp.simulations.report.filtering import filtered
from flwr_robustcomp.simulations.report.section import Run, Section, Study, distinct
from flwr_robustcomp.simulations.report.sites import WorstSite, worst_site
from flwr_robustcomp.simulations.report.verdicts import Grade
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, SuiteCell

LATENCY = 0.05
"""The assumed one-way latency of a link, in seconds."""

_REQUEST = (2 * LATENCY + 0.01) / 2
"""The seconds that one network request adds to a Flower message, which is transferred in many requests.

A request takes a round trip plus 10 ms of work in the SuperLink. That sum is halved, since two requests run at once.
"""


@dataclass(frozen=True)
class Saving:
    """The plugin's trade-off over a whole run: traffic saved on one node's link, against added time.

    ``added_seconds`` is the plugin's extra processing time, minus the latency saved by making fewer network requests.

    Examples
    --------
    >>> trade = Saving(megabits=800, added_seconds=4)
    >>> trade.seconds(10), trade.break_even
    (76.0, 200.0)
    """

    megabits: float
    added_seconds: float

    def seconds(self, mbit_per_second: float) -> float:
        """Return the seconds saved at a link speed; negative if the run takes longer."""
        return self.megabits / mbit_per_second - self.added_seconds

    @property
    def break_even(self) -> float:
        """The link speed, in Mbit/s, below which the plugin saves time."""
        if self.megabits <= 0:
            return 0.0
        return self.megabits / self.added_seconds if self.added_seconds > 0 else math.inf


def saving(stock: Sequence[RoundRecord], plugin: Sequence[RoundRecord], import_seconds: float) -> Saving:
    """Return the traffic saved and the time added by a run with the plugin, against a run without (``stock``).

    ``import_seconds`` is the time to import the plugin. It is paid for every message, since a SuperNode starts a new
    process for each.
    """
    fewer_bytes = total(stock, "link_bytes") - total(plugin, "link_bytes")
    rounds = sum("seconds" in record for record in plugin)
    added = rounds * (cpu_seconds(plugin) - cpu_seconds(stock)) + import_seconds * total(plugin, "exchanges")
    fewer_objects = total(stock, "link_objects") - total(plugin, "link_objects")
    return Saving(8 * fewer_bytes / 1e6, added - _REQUEST * fewer_objects)


def cpu_seconds(records: Sequence[RoundRecord], parts: Sequence[str] = ("node", "server")) -> float:
    """Return the median CPU seconds per round. The median leaves out the warm-up in the first rounds.

    ``parts`` says what to add up: "app" (the ClientApp), "node" (the plugin's mods) and "server" (the strategy).
    """
    rounds = [math.fsum(record["seconds"].get(part) or 0 for part in parts) for record in records if "seconds" in record]
    return statistics.median_low(rounds or [0.0])


def total(records: Sequence[RoundRecord], field: str) -> float:
    """Sum a field over the rounds."""
    return math.fsum(value for record in records if isinstance(value := record.get(field), int | float))


SUITE, PROBES, REPEATS = "trial", "trial-probes", "repeats"
"""The suites of `robustcomp trial`: the recipes on one seed, fewer bits without attack, and the finalists on more seeds."""

_BITS = 2
"""The bits of the recipes that compete as defences."""

_WORTHWHILE = 0.9
"""Fewer bits must shrink the replies to this share. They do not where arrays are small, or the server raises them again."""


class Recipe:
    """The runs of a user's app in one configuration, over all attacks and seeds of `robustcomp trial`.

    Its statistics of traffic, time and excluded nodes cover only the runs without attack.
    """

    def __init__(self, name: str, runs: Sequence[Run]) -> None:
        self.name, self.cells = name, [run.cell for run in runs]
        self._runs = {(run.cell.group.attack, run.cell.scenario.seed): run for run in runs}
        self.root_partition = self.cells[0].scenario.root_partition
        self.seeds = self.seeds_of(NO_ATTACK)
        self.runs = [self._runs[NO_ATTACK, seed] for seed in self.seeds]
        self.root_findings = [finding for run in self.runs for finding in findings_in(run.records) if finding.node == ROOT]
        self.up = statistics.fmean(volume(run.records).up for run in self.runs)
        self.down = statistics.fmean(volume(run.records).down or 0 for run in self.runs)
        rounds = [record for run in self.runs for record in run.records]
        self.trimmed = Counter(node for record in rounds for node in filtered(record))
        self.updates = max(1, self.trimmed.total() + sum(record.get("kept") or 0 for record in rounds))

    @property
    def bits(self) -> float | None:
        """The fewest bits that the default compressor may use; None with another one."""
        compressor = self.cells[0].scenario.compressor
        if compressor.name != Arraywise.name:
            return None
        return float(Arraywise(compressor.params.get("bits", 2)).bits)

    @property
    def skipped_rounds(self) -> int:
        """The number of rounds that left the model unchanged on the first seed."""
        return sum(bool(record.get("skipped")) for record in self.runs[0].records)

    def is_coarser_than(self, other: Recipe) -> bool:
        """Whether this recipe is the other one with fewer bits."""
        is_alike = self.cells[0].scenario.strategy == other.cells[0].scenario.strategy
        return bool(is_alike and self.bits and other.bits and self.bits < other.bits)

    def saves_over(self, other: Recipe) -> bool:
        """Whether this recipe sends clearly less than one with more bits, and skips no further round for overshooting."""
        return self.up < _WORTHWHILE * other.up and self.skipped_rounds <= other.skipped_rounds

    def seeds_of(self, attack: str) -> list[int]:
        """Return the seeds that have finished under an attack."""
        return sorted(seed for name, seed in self._runs if name == attack)

    def distinct_seeds(self, attack: str = NO_ATTACK) -> list[int]:
        """Return those of them whose run is no repeat of an earlier one."""
        return [run.cell.scenario.seed for run in distinct([self._runs[attack, seed] for seed in self.seeds_of(attack)])]

    def final(self, metric: Metric, attack: str = NO_ATTACK, seeds: Sequence[int] | None = None) -> Estimate:
        """Return a metric's final value for each seed under an attack."""
        runs = [self._runs[attack, seed] for seed in self.seeds_of(attack) if seeds is None or seed in seeds]
        return Estimate(metric.key, tuple(_curve(run, metric.key)[-1] for run in runs))

    def collapses(self, metric: Metric, attack: str) -> bool:
        """Whether a run under an attack ends collapsed by a metric."""
        return any(self._runs[attack, seed].ends_collapsed(metric.key, metric.sign) for seed in self.seeds_of(attack))

    def cpu(self, *parts: str) -> float:
        """Return the median CPU seconds per round, summed over ``parts``: any of "app", "node" (plugin mods) and "server"."""
        return cpu_seconds([record for run in self.runs for record in run.records], parts)

    def saving(self, stock: Recipe, import_seconds: float) -> Saving:
        """Return the traffic saved and the time added, compared with the app without the plugin (``stock``).

        Of several seeds, the one with the median added time is used. ``import_seconds`` is the plugin's import time.
        """
        pairs = zip(stock.runs, self.runs, strict=False)
        savings = [saving(before.records, after.records, import_seconds) for before, after in pairs]
        return sorted(savings, key=lambda trade: trade.added_seconds)[(len(savings) - 1) // 2]


class Results:
    """The runs of `robustcomp trial` on a user's app, grouped by configuration.

    ``stock`` is the unchanged app. ``recipes`` are the plugin configurations, the default first. ``peers`` are other defences
    for comparison, such as Flower's trimmed mean. ``rooted`` is the configuration whose server has clean examples, if any. No
    diff can supply those, so it is never recommended. Nor are the ``futile`` ones, which have fewer bits but save nothing, and
    therefore ran without attack only.
    """

    def __init__(
        self, section: Section, stock: Recipe, recipes: Sequence[Recipe], peers: Sequence[Recipe], probes: Sequence[Recipe] = ()
    ) -> None:
        self.rows = (stock, *recipes, *peers)
        self.rooted = [recipe for recipe in recipes if recipe.root_partition is not None]
        self.stock, self.recipes, self.peers = stock, [recipe for recipe in recipes if recipe not in self.rooted], peers
        pairs = [(probe, recipe) for probe in probes for recipe in self.recipes if probe.is_coarser_than(recipe)]
        self.futile = [probe for probe, recipe in pairs if recipe.bits == _BITS and not probe.saves_over(recipe)]
        self.scenario, self.byzantine = stock.runs[0].cell.scenario, section.settings[-1][0]
        self.dimension = section.dimension
        self.unfinished = list(dict.fromkeys(cell.group.strategy for cell in section.unfinished))
        self.attacks = [attack for _, attack in section.settings[1:]]
        chosen = self.scenario.app.metric if self.scenario.app and self.scenario.app.metric else section.metric
        sources = ("train.",) if chosen.startswith("train.") else ("server.", "nodes.")
        keys = {key for record in stock.runs[0].records for key in record if key.startswith(sources)} - {chosen}
        self._unjudged = sorted(key for key in keys if better_of(key) is None)
        others = [self._metric(key, key, better) for key in sorted(keys) if (better := better_of(key))]
        self.metrics = [self._metric(chosen, section.metric, section.better, main=True)]
        self.metrics += [metric for metric in others if not stock.final(metric).diverged]
        reported = chosen if any(chosen in record for record in stock.runs[0].records) else section.metric
        self.evaluations = sum(reported in record for record in stock.runs[0].records)

    def _metric(self, name: str, key: str, better: str, *, main: bool = False) -> Metric:
        curves, sign = [_curve(run, key) for run in self.stock.runs], 1 if better == "higher" else -1
        share = sign > 0 and all(0 <= curve[-1] <= 1 for curve in curves)
        firsts = [next(filter(math.isfinite, curve), math.nan) for curve in curves]
        gains = [sign * (curve[-1] - first) for curve, first in zip(curves, firsts, strict=True)]
        if not all(map(math.isfinite, gains)):
            return Metric(name, key, sign, share, 0.0, 0.0)
        size = abs(statistics.fmean(curve[-1] for curve in curves))
        margins = (0.01, 0.02) if share else (0.02 * size, max(0.1 * size, 0.02 * min(gains)))
        return Metric(name, key, sign, share, margins[not main], min(gains))

    @functools.cached_property
    def learns(self) -> bool:
        """Whether the unchanged app learns: its main metric, or another score in [0, 1], clearly improves on every seed."""
        main, *others = self.metrics
        telling = [main, *(metric for metric in others if metric.share)]
        return not self.stock.final(main).diverged and any(metric.progress > metric.margin for metric in telling)

    def gaps(self, recipe: Recipe, attack: str = NO_ATTACK) -> list[Gap]:
        """Compare a configuration's final metrics under an attack with those of the unchanged app without attack."""
        seeds = [seed for seed in recipe.seeds_of(attack) if seed in self.stock.seeds]
        return [
            Gap(metric, recipe.final(metric, attack, seeds), self.stock.final(metric, seeds=seeds)) for metric in self.metrics
        ]

    @functools.cached_property
    def sites(self) -> dict[Recipe, WorstSite]:
        """Each configuration's site that loses most without attack; empty unless the records hold the nodes' evaluations."""
        return {recipe: site for recipe in self.rows[1:] if (site := worst_site(recipe.runs, self.stock.runs))}

    def findings(self, recipe: Recipe) -> set[str]:
        """Return the findings without attack on all metrics and on the worst site; {"level"} if the quality is kept."""
        findings: set[str] = {gap.finding for gap in self.gaps(recipe)}
        if (site := self.sites.get(recipe)) and site.loses:
            findings.add(site.finding)
        return findings

    def unjudged(self, recipe: Recipe) -> list[str]:
        """Return the metrics that change notably with this configuration, but cannot be judged.

        They end over 10 % away from the unchanged app's values, and their names do not say whether higher or lower is better.
        """
        pairs = {key: [_curve(row.runs[0], key)[-1] for row in (recipe, self.stock)] for key in self._unjudged}
        return [key for key, (ours, theirs) in pairs.items() if not math.isclose(ours, theirs, rel_tol=0.1)]

    def damage(self, recipe: Recipe, attack: str) -> float:
        """Return how much worse a configuration ends under an attack than the unchanged app does without attack.

        Each metric's worsening is divided by its tolerance, and the largest ratio counts. Up to 1, the attack is withstood.
        """
        return max(-gap.mean / gap.metric.allowance for gap in self.gaps(recipe, attack))

    def holds(self, recipe: Recipe, attack: str) -> bool:
        """Whether a configuration under attack ends within tolerance of the unattacked, unchanged app in every metric."""
        return self.damage(recipe, attack) <= 1 and not recipe.collapses(self.metrics[0], attack)

    def withstood(self, recipe: Recipe) -> list[str]:
        """Return the attacks that harm the unchanged app, but not the app with this plugin configuration."""
        return [attack for attack in self.attacks if self.holds(recipe, attack) and not self.holds(self.stock, attack)]

    def lost(self, recipe: Recipe) -> list[str]:
        """Return the attacks under which some metric of a configuration worsens by more than is tolerated."""
        return [attack for attack in self.attacks if not self.holds(recipe, attack)]

    def grades(self) -> dict[SuiteCell, Grade]:
        """Return each run's heat-map grade: it "holds", is "beaten" by the attack, or is "weak" even without attack."""
        return {cell: self._grade(recipe, cell.group.attack) for recipe in self.rows for cell in recipe.cells}

    def _grade(self, recipe: Recipe, attack: str) -> Grade:
        if attack == NO_ATTACK:
            level = self.findings(recipe) == {"level"}
            return "holds" if level and not recipe.collapses(self.metrics[0], attack) else "weak"
        if attack not in self.attacks:  # repeats left over from a trial with other attacks
            return "none"
        return "holds" if self.holds(recipe, attack) else "beaten" if self.holds(recipe, NO_ATTACK) else "weak"

    def worst_attack(self, recipe: Recipe) -> str:
        """Return the attack under which a configuration falls furthest short of the unattacked, unchanged app."""
        return max(self.attacks, key=lambda attack: self.damage(recipe, attack))

    def compared(self, recipe: Recipe, other: Recipe, attack: str) -> Literal["better", "level", "worse"]:
        """Return whether one configuration does clearly better or worse than ``other`` under an attack, or is level."""
        ours, theirs = self.damage(recipe, attack), self.damage(other, attack)
        return "better" if _is_clearly_less(ours, theirs) else "worse" if _is_clearly_less(theirs, ours) else "level"

    def best(self, *, hoping: bool = False) -> Recipe:
        """Return the plugin configuration to recommend: the `best_defence`, at the fewest bits that are as good.

        Those keep the quality, withstand the same attacks, and do clearly worse under none.
        """
        best = defence = self.best_defence(hoping=hoping)
        for recipe in self.with_fewer_bits(defence):
            if recipe.saves_over(best) and self._keeps_quality(recipe, hoping=hoping) and not self.weaker(recipe, defence):
                best = recipe
        return best

    def with_fewer_bits(self, recipe: Recipe) -> list[Recipe]:
        """Return the recipes that differ from this one only in having fewer bits, those with the most bits first."""
        coarser = [other for other in (*self.recipes, *self.futile) if other.is_coarser_than(recipe)]
        return sorted(coarser, key=lambda other: -(other.bits or 0))

    def weaker(self, recipe: Recipe, other: Recipe) -> list[str]:
        """Return the attacks under which a recipe does clearly worse than another, or under which only the other holds."""
        lost = set(self.lost(recipe)).difference(self.lost(other))
        return [attack for attack in self.attacks if attack in lost or self.compared(recipe, other, attack) == "worse"]

    def invites_fewer_bits(self, recipe: Recipe) -> bool:
        """Whether a recipe came near enough to the app's quality on the first seed to be tried with fewer bits."""
        main = self.gaps(recipe)[0]
        return main.gains[0] >= -2 * main.metric.margin

    def _keeps_quality(self, recipe: Recipe, *, hoping: bool) -> bool:
        if recipe.seeds == self.stock.seeds:
            return self.findings(recipe) == {"level"}
        return hoping and self.gaps(recipe)[0].finding == "level"

    def best_defence(self, *, hoping: bool = False) -> Recipe:
        """Return the default, unless another configuration is clearly better. Those below two bits do not compete.

        Another configuration qualifies if, without attack, it does as well as the unchanged app. It replaces the default if its
        worst result under attack is clearly better, or if the default trains worse than the unchanged app. With ``hoping``,
        configurations that have not run all seeds can qualify too, on the main metric alone, since one seed is noisy.
        """
        default, *others = self.recipes
        worst = {recipe.name: self.damage(recipe, self.worst_attack(recipe)) for recipe in self.recipes}
        others = [recipe for recipe in others if recipe.bits is None or recipe.bits >= _BITS]
        rivals = [recipe for recipe in others if self._keeps_quality(recipe, hoping=hoping)]
        if "worse" not in self.findings(default):
            rivals = [recipe for recipe in rivals if _is_clearly_less(worst[recipe.name], worst[default.name])]
        safest = min((worst[recipe.name] for recipe in rivals), default=0.0)
        return next((recipe for recipe in rivals if not _is_clearly_less(safest, worst[recipe.name])), default)


def results_of(study: Study) -> Results | None:
    """Collect the runs of `robustcomp trial`; None until the first seed has finished both without and with the plugin."""
    sections = {section.name: section for section in study.sections}
    section = sections.get(SUITE)
    if section is None or len(section.settings) < 2 or section.settings[0][1] != NO_ATTACK:
        return None
    subjects = [_subject(cell) for cell in section.cells]  # the repeats may be of an earlier app, or of another root
    further = sections[REPEATS].runs if REPEATS in sections else ()
    runs = [*section.runs, *(run for run in further if _subject(run.cell) in subjects)]
    unfinished = {cell.group.strategy for cell in section.unfinished}
    rows = [
        Recipe(name, [run for run in runs if run.cell.group.strategy == name])
        for name in section.strategies
        if name not in unfinished
    ]
    plain = [row for row in rows if row.runs[0].cell.scenario.strategy.name == UNCHANGED]
    recipes = [row for row in rows if row not in plain]
    if all(row.root_partition is not None for row in recipes) or not plain or not plain[0].runs[0].is_unchanged_app:
        return None
    probed = [run for run in sections[PROBES].runs if _subject(run.cell) in subjects] if PROBES in sections else []
    probes = [Recipe(run.cell.group.strategy, [run]) for run in probed if run.cell.group.strategy not in section.strategies]
    return Results(section, plain[0], recipes, plain[1:], probes)


def _subject(cell: SuiteCell) -> tuple[object, ...]:
    return cell.scenario.app, cell.scenario.nodes, cell.scenario.root_partition


def _is_clearly_less(damage: float, other: float) -> bool:
    """Whether ``damage`` < min(other - 1, 2/3 other). Both measure an attack's harm, in multiples of the tolerated harm."""
    return max(damage, 0) < min(other - 1, other * 2 / 3)


def _curve(run: Run, key: str) -> list[float]:
    """Return a metric's values in the rounds that recorded it, NaN where it is not finite; [NaN] if no round did."""
    values = [record[key] for record in run.records if key in record]
    return [float(value) if isinstance(value, int | float) else math.nan for value in values] or [math.nan]

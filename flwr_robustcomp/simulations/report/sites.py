"""The honest site whose own evaluation loses most against the same site in the unchanged app."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Literal

from flwr_robustcomp._internal.metric_names import SIGNS, better_of, kind_of
from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.sites import Evaluation, evaluations_in
from flwr_robustcomp.simulations.report.estimate import Estimate, Gap, Metric, difference, shown
from flwr_robustcomp.simulations.report.section import Run, Section
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.report.verdicts import Defence
from flwr_robustcomp.simulations.report.words import name_of
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK

COLUMNS = ("site", "examples", "unchanged app", "result", "change", "finding")
"""The headings of `WorstSite.cells`."""

_POINTS = 0.05
"""How much a site may lose of a score in [0, 1]."""

_RELATIVE, _OF_PROGRESS = 0.25, 0.05
"""How much a site may lose of another metric: this share of its value, or of what training gains if that is more."""

_CHANCE = 0.01
"""The probability, for normal errors, that noise alone makes any of the sites count as worse."""


@dataclass(frozen=True)
class WorstSite:
    """The site that loses most with one configuration.

    Attributes
    ----------
    node, examples : int, float
        Its partition id, and its number of test examples.
    gap : Gap
        Its own metric with this configuration and in the unchanged app, on the same seeds.
    noise : float
        The largest loss that chance explains in the worst of ``compared`` sites.
    typical_gain : float
        The median gain of all those sites.
    """

    node: int
    examples: float
    gap: Gap
    noise: float
    compared: int
    typical_gain: float

    @property
    def finding(self) -> Literal["level", "noise", "unclear", "worse"]:
        """Whether the site's mean loss is within the margin ("level"), within the "noise", or beyond both.

        Beyond both, it is "worse" if the site loses on every seed or diverges, and else "unclear".
        """
        if -self.gap.mean <= self.gap.metric.margin:
            return "level"
        if -self.gap.mean <= self.noise:
            return "noise"
        return "worse" if self.gap.ours.diverged or max(self.gap.gains) < 0 else "unclear"

    @property
    def loses(self) -> bool:
        """Whether the site's mean loss exceeds both the margin and the noise."""
        return self.finding in ("worse", "unclear")

    @property
    def stands_out(self) -> bool:
        """Whether it loses a margin more than the typical site. Otherwise the whole model is worse."""
        return self.compared == 1 or self.gap.mean < self.typical_gain - self.gap.metric.margin

    @property
    def words(self) -> str:
        """The finding as a phrase."""
        phrases = {"level": "within the margin", "noise": "within the noise", "unclear": "the seeds disagree"}
        return phrases.get(self.finding, "clearly worse")

    @property
    def cells(self) -> list[str]:
        """The site's cells in a table with the headings `COLUMNS`."""
        gap = self.gap
        return [f"node {self.node}", f"{self.examples:,.0f}", shown(gap.theirs), shown(gap.ours), difference(gap), self.words]


@dataclass(frozen=True)
class _Pair:
    """A site's metric in the same round of one seed, with a configuration (``ours``) and in the unchanged app."""

    ours: float
    theirs: float
    examples: float


def worst_site(runs: Sequence[Run], stock: Sequence[Run]) -> WorstSite | None:
    """Return the honest site that loses most in ``runs`` against the unchanged app's runs (``stock``) of the same seeds.

    A site that loses beyond the noise comes before one that loses more by chance. The result is None if a run diverged, or if
    no site has figures on both sides.

    Notes
    -----
    A site's standard error is the larger of two: that of its test set, and that of the seeds. A few seeds say little about one
    site's variance, so it is pooled over the sites. Bonferroni's correction then allows for choosing the worst of them.
    """
    by_seed = {run.cell.scenario.seed: run for run in stock}
    run_pairs = [(run, by_seed[run.cell.scenario.seed]) for run in runs if run.cell.scenario.seed in by_seed]
    if any(_diverged(run) for pair in run_pairs for run in pair):
        return None
    history = next(filter(None, (_history(unchanged) for _, unchanged in run_pairs)), [])
    if not history or (chosen := _choose_metric(run_pairs[0][1], history)) is None:
        return None
    name, sign = chosen
    pairs: dict[int, list[_Pair]] = defaultdict(list)
    for run, unchanged in run_pairs:
        for node, pair in _last_pairs(run, unchanged, name, sign).items():
            pairs[node].append(pair)
    if not pairs:
        return None

    gaps = _gaps(pairs, name, sign, history[0])
    examples = {node: min(pair.examples for pair in seeds) for node, seeds in pairs.items()}
    seed_variance = _pooled_variance(gaps, examples)
    quantile = statistics.NormalDist().inv_cdf(1 - _CHANCE / len(gaps))
    typical_gain = statistics.median_high(gap.mean for gap in gaps.values())
    sites = []
    for node, gap in sorted(gaps.items()):
        variance = max(_example_variance(gap) / examples[node], seed_variance / len(gap.gains))
        sites.append(WorstSite(node, examples[node], gap, quantile * math.sqrt(variance), len(gaps), typical_gain))
    return min(sites, key=lambda site: (site.finding != "worse", not site.loses, site.gap.mean / site.gap.metric.margin))


def worst_sites(section: Section) -> Table | None:
    """Tabulate the worst site of each defence and attack; None unless the unchanged app's nodes evaluated without attack."""
    stock = [run for run in section.of(attack=NO_ATTACK) if run.is_unchanged_app]
    if not stock:
        return None
    rows, metric = [], ""
    for group in dict.fromkeys(run.cell.group for run in section.runs):
        runs = section.of(**asdict(group))
        if group.attack == NO_ATTACK and runs[0].is_unchanged_app:
            continue
        if site := worst_site(runs, stock):
            defence = name_of(section, Defence(group.compressor, group.strategy))
            rows.append([defence, section.name_of((group.byzantine, group.attack)), *site.cells])
            metric = site.gap.metric.name
    if not rows:
        return None
    caption = f"The honest site that loses most in its own {metric}, against the unchanged app without attack"
    return Table("worst-sites", caption, ["defence", "attack", *COLUMNS], rows, labels=3)


def _diverged(run: Run) -> bool:
    app = run.cell.scenario.app
    return app is not None and app.label in run.records[-1] and run.records[-1][app.label] is None


def _history(run: Run) -> list[dict[int, Evaluation]]:
    """Return the nodes' evaluations in each round that has any."""
    return list(filter(None, map(evaluations_in, run.records)))


def _choose_metric(run: Run, history: Sequence[dict[int, Evaluation]]) -> tuple[str, int] | None:
    """Return the name and sign of the sites' metric: the app's main one if the nodes report it, and else their best kind."""
    names = {name for evaluation in history[-1].values() for name in evaluation.metrics}
    app = run.cell.scenario.app
    if app is not None and (main := app.metric.partition(".")[2]) in names:
        return main, SIGNS[app.better]
    for name in sorted(names, key=lambda name: ("train" in name, kind_of(name), name)):
        if better := better_of(name):
            return name, SIGNS[better]
    return None


def _last_pairs(run: Run, unchanged: Run, name: str, sign: int) -> dict[int, _Pair]:
    """Return each honest site's metric in the last round in which both runs evaluated it.

    Only the last quarter of the evaluated rounds counts, since earlier ones say little about the final model.
    """
    rounds = list(zip(map(evaluations_in, run.records), map(evaluations_in, unchanged.records), strict=False))
    rounds = [(ours, theirs) for ours, theirs in rounds if theirs]
    byzantine = run.cell.scenario.byzantine_partitions
    pairs = {}
    for ours, theirs in rounds[-math.ceil(len(rounds) / 4) :]:
        for node in (ours.keys() & theirs.keys()) - byzantine:
            if name not in theirs[node].metrics:
                continue
            # A loss that is not finite has diverged, while a score such as precision is merely undefined.
            if name in ours[node].metrics or sign < 0:
                pairs[node] = _Pair(ours[node].metrics.get(name, math.nan), theirs[node].metrics[name], theirs[node].examples)
    return pairs


def _gaps(pairs: dict[int, list[_Pair]], name: str, sign: int, first: dict[int, Evaluation]) -> dict[int, Gap]:
    """Return each site's gap with its margin. ``first`` holds the unchanged app's first evaluations."""
    share = sign > 0 and all(0 <= pair.theirs <= 1 for seeds in pairs.values() for pair in seeds)
    key = "accuracy" if share and kind_of(name) == 0 else "site"  # only an accuracy is shown in percent
    ours = {node: Estimate(key, tuple(pair.ours for pair in seeds)) for node, seeds in pairs.items()}
    theirs = {node: Estimate(key, tuple(pair.theirs for pair in seeds)) for node, seeds in pairs.items()}
    typical = statistics.median(final.mean for final in theirs.values())
    starts = [evaluation.metrics[name] for evaluation in first.values() if name in evaluation.metrics]
    progress = sign * (typical - statistics.median(starts)) if starts else 0.0
    gaps = {}
    for node in pairs:
        size = max(abs(theirs[node].mean), abs(typical))  # a site near zero would otherwise have no margin
        margin = _POINTS if share else max(_RELATIVE * size, _OF_PROGRESS * progress, 1e-100)
        gaps[node] = Gap(Metric(printable(name), key, sign, share, margin, progress), ours[node], theirs[node])
    return gaps


def _example_variance(gap: Gap) -> float:
    """Return the variance of a site's metric on one test example.

    A score is taken for a share of correct answers. For another metric, the standard deviation is taken to equal the mean.
    """
    if gap.ours.diverged:
        return 0.0
    level = (gap.ours.mean + gap.theirs.mean) / 2
    return max(0.0, level * (1 - level)) if gap.metric.share else level**2


def _pooled_variance(gaps: dict[int, Gap], examples: dict[int, float]) -> float:
    """Return the variance of a site's gain between seeds, averaged over the sites by their examples; 0 with one seed."""
    repeated = [node for node, gap in gaps.items() if len(gap.gains) > 1 and not gap.ours.diverged]
    if not repeated:
        return 0.0
    variances = [statistics.variance(gaps[node].gains) for node in repeated]
    return statistics.fmean(variances, [examples[node] for node in repeated])

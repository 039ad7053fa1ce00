"""The verdict of `robustcomp trial`: compare a user's app with and without the plugin, and recommend a configuration."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel, Field
from rich import filesize

from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.migrations.records import upgraded_notes
from flwr_robustcomp.observers.records.round_record import is_saving
from flwr_robustcomp.simulations.report.estimate import Gap, difference, rounded, shown
from flwr_robustcomp.simulations.report.section import Study
from flwr_robustcomp.simulations.report.sites import COLUMNS, WorstSite
from flwr_robustcomp.simulations.report.study import read_document
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.report.trial_results import LATENCY, Recipe, Results, Saving, results_of, total
from flwr_robustcomp.simulations.report.verdicts import Grade, seeds_in_words
from flwr_robustcomp.simulations.report.words import Card, join
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, SuiteCell

NOTES_FILE = "app.json"
_SLOW_LINK, _FAST_LINK = 10, 100  # Mbit/s

_NOTICED = 0.3
"""The plugin must save more than this many seconds per round for `robustcomp trial` to call it faster."""


class Notes(BaseModel):
    """The ``app.json`` of `robustcomp trial`: the plugin's import time, and a source patch and warning per configuration."""

    format: Literal[2] = 2
    import_seconds: float = Field(ge=0, le=1e6)
    diffs: dict[str, str] = {}
    caveats: dict[str, str] = {}


@dataclass(frozen=True)
class Verdict:
    """The outcome of `robustcomp trial`, and the only source of judgements for its page, heat map and terminal output.

    ``recipe`` names the recommended plugin configuration, and ``diff`` applies it to the app; both are empty if there is none.
    """

    recipe: str
    headline: str
    findings: Sequence[Card]
    tables: Sequence[Table]
    diff: str
    caveat: str
    grades: Mapping[SuiteCell, Grade]

    @property
    def lines(self) -> list[str]:
        """The headline, the findings and the caveat as plain text."""
        findings = [f"{card.label}: {card.headline}. {card.words}" for card in self.findings]
        return [line for line in (self.headline, *findings, self.caveat) if line]


def verdict_of(study: Study) -> Verdict | None:
    """Return the outcome of `robustcomp trial`; None until the app has finished both without and with the plugin."""
    try:
        notes = Notes.model_validate(upgraded_notes(read_document(study.folder / NOTES_FILE)))
    except ValueError:
        return None
    if (results := results_of(study)) is None:
        return None
    stock = results.stock
    best = results.best()
    trade, rounds = best.saving(stock, notes.import_seconds), results.scenario.rounds
    requests = total(stock.runs[0].records, "link_objects") - total(best.runs[0].records, "link_objects")
    faster = trade.seconds(_SLOW_LINK) > _NOTICED * rounds
    findings = [_quality(results, best)]
    if best in results.sites:
        findings.append(_worst_site(results, best))
    findings += [_defence(results, best), _traffic(results, best), _processor(best, stock, notes)]
    findings += [_trimmed(best), _timing(trade, faster, requests), *(_root(results, recipe) for recipe in results.rooted)]
    tables = [_results(results), _costs(results, notes)]
    if results.sites:
        tables.append(_sites(results))
    missing = f"Left out, because runs failed or are missing: {join(results.unfinished)}. " if results.unfinished else ""
    if refusal := _refusal(results, best, faster):
        return Verdict("", refusal, findings, tables, "", missing.strip(), results.grades())
    diff, caveat = notes.diffs.get(best.name, ""), (missing + notes.caveats.get(best.name, "")).strip()
    return Verdict(best.name, _advice(results, best, trade, faster), findings, tables, diff, caveat, results.grades())


def _refusal(results: Results, best: Recipe, faster: bool) -> str | None:
    """Return why the ``best`` plugin configuration is not recommended; None if it is. ``faster`` says if it saves time."""
    stock, gaps, name = results.stock, results.gaps(best), f'"{best.name}"'
    if not results.learns:
        once = "is reported only once" if results.evaluations < 2 else "does not improve from its first value to its last"
        return f"No verdict: the unchanged app's {results.metrics[0].name} {once}. Give it more rounds with --run-config."
    site = results.sites.get(best)
    worse = [gap.metric.name for gap in gaps if gap.finding == "worse"]
    if site and site.finding == "worse" and (site.stands_out or not worse):
        pooled = f" It also loses in {join(worse)} overall." if worse else ""
        return f"No recipe keeps your quality: with {name}, {_site_figures(site)}.{pooled}"
    if worse:
        return f"No recipe keeps your quality at this number of rounds: {name} loses in {join(worse)}."
    unclear = [gap.metric.name for gap in gaps if gap.finding == "unclear"]
    if site and site.finding == "unclear":
        unclear.append(f"node {site.node}'s own {site.gap.metric.name}")
    if unclear:
        return f"Undecided: the seeds disagree on whether {name} keeps your {join(unclear)}. Try more --seeds."
    if weaker := [attack for attack in results.attacks if results.compared(best, stock, attack) == "worse"]:
        return f"Keep {stock.name}: {name} does worse under {join(weaker)}."
    if not faster and not results.withstood(best):
        limits = _limited_damage(results, best)
        return f"No clear gain: {name} saves no noticeable time, and withstands no attack that harms {stock.name}.{limits}"
    return None


def _limited_damage(results: Results, best: Recipe) -> str:
    """Return a sentence to append, on the attacks that harm the recipe clearly less than the app; empty if there are none."""
    stock = results.stock
    better = [attack for attack in results.attacks if results.compared(best, stock, attack) == "better"]
    pairs = {attack: [shown(row.final(results.metrics[0], attack)) for row in (best, stock)] for attack in better}
    limited = [f"{attack} ({ours} against {theirs})" for attack, (ours, theirs) in pairs.items()]
    return f" It does limit the damage of {join(limited)}." if limited else ""


def _advice(results: Results, best: Recipe, trade: Saving, faster: bool) -> str:
    held, lost = results.withstood(best), results.lost(best)
    if not held:
        defence = "The runs show no attack that it withstands and yours does not." + _limited_damage(results, best)
    else:
        defence = f"It withstands {join(held)}" + (f", but not {join(lost)}." if lost else ".")
    for peer in results.peers:
        if results.compared(peer, best, worst := results.worst_attack(best)) == "better":
            defence += f" {peer.name} does better under {worst}."
    if faster:
        return f'Take "{best.name}": it keeps the quality and saves time {_links(trade)}. {defence}'
    return f'Take "{best.name}" only for its defence: it keeps the quality and saves no noticeable time. {defence}'


def _quality(results: Results, best: Recipe) -> Card:
    gaps = results.gaps(best)
    main, findings = gaps[0], results.findings(best)
    words = f"{shown(main.ours)} against {shown(main.theirs)} for {results.stock.name}."
    words += "".join(f" {gap.metric.name} is {difference(gap)}." for gap in gaps[1:] if gap.finding != "level")
    if level := [gap.metric.name for gap in gaps[1:] if gap.finding == "level"]:
        words += f" It also keeps {join(level)}."
    if (site := results.sites.get(best)) and site.loses:
        words += f" Node {site.node} is {difference(site.gap)}."
    if best.skipped_rounds:
        words += f" It skipped {best.skipped_rounds} of {results.scenario.rounds} rounds."
    if unknown := results.unjudged(best):
        words += f" These differ, and their names do not say which way is better: {join(unknown)}."
    words += _basis(results, best, NO_ATTACK)
    if _ignores_seeds(results):
        words += ' To let it vary, draw from the global generators without seeding them, or read "seed" from the run config.'
    colour = "beaten" if "worse" in findings else "none" if "unclear" in findings else "holds"
    return Card(f'Quality of "{best.name}"', difference(main), words, colour)


def _basis(results: Results, best: Recipe, attack: str) -> str:
    """Return a sentence to append, with the seeds that count as evidence."""
    seeds = best.distinct_seeds(attack)
    if not _ignores_seeds(results):
        return f" This rests on {seeds_in_words(seeds)}."
    draws = f", and on {len(seeds)} draws of the {'plugin' if attack == NO_ATTACK else 'attack'}" if len(seeds) > 1 else ""
    return f" This rests on one run of your app, which is the same on every seed{draws}."


def _ignores_seeds(results: Results) -> bool:
    return len(results.stock.distinct_seeds()) == 1 < len(results.stock.seeds)


def _worst_site(results: Results, best: Recipe) -> Card:
    site, default = results.sites[best], results.recipes[0]
    gap = site.gap
    words = (
        f"Its own {gap.metric.name} on {site.examples:,.0f} examples is {shown(gap.ours)} against {shown(gap.theirs)} for "
        f"{results.stock.name}: {site.words}."
    )
    if site.compared < results.scenario.nodes:
        words += f" Only {site.compared} of {results.scenario.nodes} nodes were evaluated late enough to compare."
    if site.finding == "noise":
        words += " More test examples or --seeds may settle it."
    if site.loses:
        words += _remedy(results, site)
    if best is not default and (lost := results.sites.get(default)) and lost.loses:
        words += f' With "{default.name}", {_site_figures(lost)}.{_remedy(results, lost)}'
    colour = {"level": "holds", "worse": "beaten"}.get(site.finding, "none")
    return Card("Worst site", f"node {site.node}, {difference(gap)}", words, colour)


def _site_figures(site: WorstSite) -> str:
    gap = site.gap
    return f"node {site.node}'s own {gap.metric.name} ends at {shown(gap.ours)} instead of {shown(gap.theirs)}"


def _remedy(results: Results, site: WorstSite) -> str:
    """Return what the user can do for a site that loses, as sentences to append."""
    if not site.stands_out:
        return " Other sites lose about as much, so try more rounds."
    # Only an app with differential privacy has a recipe without trimming, and its guarantee allows no trusted node.
    if any(recipe.cells[0].scenario.strategy.params.get("trim") == 0 for recipe in results.recipes):
        return ""
    return (
        " If its data are sound, trust it in a roster, so that the defence never drops or clips it: "
        f'robustcomp.strategy.roster = "{{partition-{site.node} = {{trusted = true}}}}" (docs/guide/defence.md#roster).'
    )


def _defence(results: Results, best: Recipe) -> Card:
    stock, by_result = results.stock, dict[str, list[str]]()
    for attack in results.attacks:
        by_result.setdefault(results.compared(best, stock, attack), []).append(attack)
    words = f"Against {stock.name}: {'; '.join(f'{result} under {join(names)}' for result, names in by_result.items())}."
    if lost := results.lost(best):
        words = f"It does not hold under {join(lost)}. {words}"
    if harmless := [attack for attack in results.attacks if results.holds(stock, attack)]:
        words += (
            f" {join(harmless)} did not harm {stock.name} by much, and so {'shows' if len(harmless) == 1 else 'show'} no gain."
        )
    words += _basis(results, best, results.worst_attack(best))
    worst = best.final(results.metrics[0], results.worst_attack(best))
    colour = "beaten" if "worse" in by_result else "holds" if results.withstood(best) and not lost else "none"
    return Card("Under attack", f"{shown(worst)} under {results.worst_attack(best)}", words, colour)


def _root(results: Results, root: Recipe) -> Card:
    """Compare the server that has clean examples with the default on their common seeds, each under its own worst attack."""
    metric, default = results.metrics[0], results.recipes[0]
    for finding in root.root_findings:
        if not finding.cleared:
            return Card("With clean examples", "the root failed", finding.sentence("Without attack, the root"), "beaten")

    def gap(ours: str, theirs: str) -> Gap:
        seeds = [seed for seed in root.seeds_of(ours) if seed in default.seeds_of(theirs)]
        return Gap(metric, root.final(metric, ours, seeds), default.final(metric, theirs, seeds))

    ours, theirs = results.worst_attack(root), results.worst_attack(default)
    clean, worst = gap(NO_ATTACK, NO_ATTACK), gap(ours, theirs)
    words = (
        f'With partition {root.root_partition} on the server, "{root.name}" ends at {shown(worst.ours)} under {ours}, and '
        f'"{default.name}" at {shown(worst.theirs)} under {theirs}. Without attack they end at {shown(clean.ours)} and '
        f"{shown(clean.theirs)}. The server's time changes by {_signed(root.cpu('server') - default.cpu('server'))} a round. "
        f"{_trimmed(root).words} "
        "No diff includes this: pass your own training function as root= (docs/guide/defence.md#root)."
    )
    gains = max(min(clean.gains), min(worst.gains)) > metric.margin
    colour = "beaten" if "worse" in (clean.finding, worst.finding) else "holds" if gains else "none"
    headline = f"{difference(worst)} under the worst attack, {difference(clean)} without attack"
    return Card("With clean examples", headline, words, colour)


def _traffic(results: Results, best: Recipe) -> Card:
    stock = results.stock
    factor = (stock.up + stock.down) / max(1, best.up + best.down)
    down = "as before" if best.down == stock.down else f"instead of {_size(stock.down)}"
    words = f"Up {_size(best.up)} instead of {_size(stock.up)}, down {_size(best.down)} {down}."
    for fewer in results.with_fewer_bits(best):
        words += f' "{fewer.name}" {_drawback(results, fewer, best)}.'
    if not is_saving(factor):
        return Card("Bytes", "no saving", f"{_why_no_saving(results, best)} {words}", "beaten")
    return Card("Bytes", f"{factor:.1f} times fewer", words, "holds")


def _why_no_saving(results: Results, best: Recipe) -> str:
    if best.cells[0].scenario.compressor.name == "identity":
        return f'"{best.name}" only defends, and sends its updates dense.'
    if best.bits and results.dimension and is_small_model([(results.dimension,)]):
        return f"A model of only {results.dimension:,} weights travels exactly, because fewer bytes would save no time."
    return "Nearly all bytes are in arrays or records that travel exactly (docs/guide/bits.md#what-saves-nothing)."


def _drawback(results: Results, fewer: Recipe, best: Recipe) -> str:
    """Say why a recipe with ``fewer`` bits than the ``best`` one is not recommended."""
    if fewer.skipped_rounds > best.skipped_rounds:
        return "overshoots, so that the server raises the bits"
    if not fewer.saves_over(best):
        return "saves little or nothing more"
    for gap in results.gaps(fewer):
        if gap.finding != "level":
            return f"ends {difference(gap)} in {gap.metric.name}"
    weaker = results.weaker(fewer, results.best_defence())
    if weaker:
        return f"does worse under {join(weaker)}"
    return "was not shown to keep the quality of every site on all seeds"


def _processor(best: Recipe, stock: Recipe, notes: Notes) -> Card:
    node, server = (best.cpu(part) - stock.cpu(part) for part in ("node", "server"))
    imports = notes.import_seconds * total(best.runs[0].records, "exchanges") / best.runs[0].cell.scenario.rounds
    words = (
        f"{_signed(imports)} because a SuperNode imports the plugin for each message, {_signed(node)} for compression, "
        f"and {_signed(server)} on the server. A node's own work takes {duration(stock.cpu('app'))}."
    )
    return Card("Processor time", f"{_signed(imports + node + server)} a round", words)


def _trimmed(best: Recipe) -> Card:
    if not best.trimmed:
        return Card("Honest nodes", "none trimmed", f"All {best.updates:,} updates counted without attack.", "holds")
    nodes = ", ".join(f"{count} from node {node}" for node, count in best.trimmed.most_common(3))
    words = f"Without attack, {best.trimmed.total():,} of {best.updates:,} updates were trimmed or rejected, including {nodes}."
    return Card("Honest nodes", f"{len(best.trimmed)} trimmed at times", words)


def _timing(trade: Saving, faster: bool, requests: float) -> Card:
    gains = {speed: trade.seconds(speed) for speed in (_SLOW_LINK, _FAST_LINK)}
    ends = [f"{duration(gain)} {'sooner' if gain > 0 else 'later'} at {speed} Mbit/s" for speed, gain in gains.items()]
    words = f"With a latency of {duration(LATENCY)} each way, a deployed run ends an estimated {' and '.join(ends)}."
    words += f" That counts {requests:,.0f} fewer requests of a node." if requests > 0 else ""
    if faster:
        return Card("Run time", f"shorter {_links(trade)}", words, "holds")
    return Card("Run time", f"no clear gain at {_SLOW_LINK} Mbit/s", words)


def _costs(results: Results, notes: Notes) -> Table:
    stock = results.stock
    rows = [[stock.name, _size(stock.up), _size(stock.down), "", ""]]
    for recipe in (*results.recipes, *results.futile, *results.rooted):
        trimmed, trade = recipe.trimmed.total() / recipe.updates, recipe.saving(stock, notes.import_seconds)
        rows.append([recipe.name, _size(recipe.up), _size(recipe.down), f"{trimmed:.0%}", _signed(-trade.seconds(_SLOW_LINK))])
    header = ["recipe", "up", "down", "honest trimmed", f"time added at {_SLOW_LINK} Mbit/s"]
    return Table("costs", "A run without attack", header, rows, labels=1)


def _sites(results: Results) -> Table:
    metric = next(iter(results.sites.values())).gap.metric
    rows = [[recipe.name, *site.cells] for recipe, site in results.sites.items()]
    caption = f"The site that loses most in its own {metric.name}, without attack; all seeds that the recipe ran"
    return Table("sites", caption, ["recipe", *COLUMNS], rows, labels=2)


def _results(results: Results) -> Table:
    scenario, metric, recipes = results.scenario, results.metrics[0], results.rows
    attacks = (NO_ATTACK, *results.attacks)
    seeds = min((recipe.seeds_of(attack) for recipe in recipes for attack in attacks), key=len)
    caption = (
        f"{metric.name} after round {scenario.rounds}, {'higher' if metric.sign > 0 else 'lower'} is better; "
        f"{results.byzantine} of {scenario.nodes} nodes Byzantine under attack; "
        + (f"mean ± standard deviation over {len(seeds)} seeds" if len(seeds) > 1 else "the first seed")
    )
    rows = [[recipe.name, *(shown(recipe.final(metric, attack, seeds)) for attack in attacks)] for recipe in recipes]
    return Table("results", caption, ["recipe", "no attack", *results.attacks], rows, labels=1)


def _links(trade: Saving) -> str:
    return {0.0: "on no link", math.inf: "on any link"}.get(trade.break_even) or f"below {rounded(trade.break_even, 1)} Mbit/s"


def _size(size: float) -> str:
    return filesize.decimal(round(size))


def _signed(seconds: float) -> str:
    return ("-" if seconds < 0 else "+") + duration(seconds)


def duration(seconds: float) -> str:
    """Format the absolute value of a duration with two significant digits, in ms, s, min or h."""
    scale, unit = next((pair for pair in ((3600, "h"), (60, "min"), (1, "s")) if abs(seconds) >= pair[0]), (1e-3, "ms"))
    return f"{rounded(abs(seconds) / scale)} {unit}"

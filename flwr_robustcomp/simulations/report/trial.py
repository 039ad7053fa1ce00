"""The verdict of `robustcomp trial`: each recipe against the unchanged app, and the one to take."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from pydantic import BaseModel, Field

from flwr_robustcomp.records.traffic import volume
from flwr_robustcomp.simulations.report.cards import Card
from flwr_robustcomp.simulations.report.estimate import Estimate
from flwr_robustcomp.simulations.report.filtering import filtered
from flwr_robustcomp.simulations.report.link_time import Saving, cpu_seconds, saving, total
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.study import read_document
from flwr_robustcomp.simulations.report.tables import Table
from flwr_robustcomp.simulations.report.words import join
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK

__all__ = ["NOTES_FILE", "SUITE", "Notes", "Verdict", "duration", "verdict_of"]

SUITE, NOTES_FILE = "trial", "app.json"
_SLOW_LINK, _FAST_LINK = 10, 100  # Mbit/s


class Notes(BaseModel):
    """A trial's findings beside its records: the time to import the plugin, and diffs and caveats by recipe."""

    format: int = Field(default=1, ge=1, le=1)
    import_seconds: float = Field(ge=0, le=1e6)
    diffs: dict[str, str] = {}
    caveats: dict[str, str] = {}


@dataclass(frozen=True)
class Verdict:
    """The conclusion, the findings and the diff for the best recipe, and tables of all."""

    recipe: str
    headline: str
    findings: Sequence[Card]
    tables: Sequence[Table]
    diff: str
    caveat: str


class _Outcome:
    """One recipe's results. Bytes, times and trimmed nodes are those of its runs without attack."""

    def __init__(self, section: Section, name: str) -> None:
        self.name, self.runs = name, section.of(strategy=name, attack=NO_ATTACK)
        self._sign = 1 if section.better == "higher" else -1
        finals = {attack: _final(section, section.of(strategy=name, attack=attack)) for _, attack in section.settings}
        self.clean = finals.pop(NO_ATTACK)
        self.attacked, self.worst = finals, min(finals.values(), key=self.score)
        self.up = statistics.fmean(volume(run.records).up for run in self.runs)
        self.down = statistics.fmean(volume(run.records).down or 0 for run in self.runs)
        rounds = [record for run in self.runs for record in run.records]
        self.trimmed = Counter(node for record in rounds for node in filtered(record))
        self.updates = max(1, self.trimmed.total() + sum(record.get("kept") or 0 for record in rounds))

    def score(self, final: Estimate) -> float:
        """Return a result's mean, signed so that more is better."""
        return -math.inf if final.diverged else self._sign * final.mean

    def cpu(self, *parts: str) -> float:
        """Return the seconds of the median round."""
        return cpu_seconds([record for run in self.runs for record in run.records], parts)

    def saving(self, stock: _Outcome, import_seconds: float) -> Saving:
        pairs = zip(stock.runs, self.runs, strict=False)
        savings = [saving(before.records, after.records, import_seconds) for before, after in pairs]
        return sorted(savings, key=lambda trade: trade.added_seconds)[(len(savings) - 1) // 2]


def verdict_of(study: Study) -> Verdict | None:
    """Judge a folder's trial; None unless the app itself and at least one recipe have finished."""
    section = next((section for section in study.sections if section.name == SUITE), None)
    if section is None or len(section.settings) < 2 or section.settings[0][1] != NO_ATTACK:
        return None
    try:
        notes = Notes.model_validate(read_document(study.folder / NOTES_FILE))
    except ValueError:
        return None
    unfinished = {cell.group.strategy for cell in section.unfinished}
    outcomes = [_Outcome(section, name) for name in section.strategies if name not in unfinished]
    recipes = [outcome for outcome in outcomes if outcome.runs[0].cell.scenario.strategy.name != UNCHANGED]
    if not 0 < len(recipes) < len(outcomes):
        return None
    stock = next(outcome for outcome in outcomes if outcome not in recipes)
    best = _choose(recipes, stock)
    trade = best.saving(stock, notes.import_seconds)
    quality, defence, timing = _quality(best, stock), _defence(best, stock), _timing(trade)
    if best is not recipes[0] and (default := _quality(recipes[0], stock)).verdict != "holds":
        quality = replace(quality, words=f'{quality.words} "{recipes[0].name}": {default.headline}.')
    findings = [quality, defence, _traffic(best, stock), _processor(best, stock, notes), _trimmed(best), timing]
    headline = _headline(best.name, quality, defence, trade)
    if not _learns(section, stock):
        headline = f"No verdict: the unchanged app's {section.metric} does not improve. Give it more rounds with --run-config."
    tables = [_results(section, stock, recipes), _costs(stock, recipes, notes)]
    return Verdict(best.name, headline, findings, tables, notes.diffs.get(best.name, ""), notes.caveats.get(best.name, ""))


def _final(section: Section, runs: Sequence[Run]) -> Estimate:
    return Estimate(section.metric, tuple(section.value(run.records[-1]) for run in runs))


def _learns(section: Section, stock: _Outcome) -> bool:
    """Whether the app ends better than its initial model, as far as that was evaluated."""
    initial = Estimate(section.metric, tuple(section.value(run.records[0]) for run in stock.runs))
    return stock.score(stock.clean) > stock.score(initial)


def _tolerance(reference: Estimate) -> float:
    """Return the difference that counts as none: a point of accuracy, or 2 % of another metric."""
    if reference.diverged:
        return 0.0
    return 0.01 if reference.metric == "accuracy" else 0.02 * abs(reference.mean)


def _choose(recipes: Sequence[_Outcome], stock: _Outcome) -> _Outcome:
    """Put quality first, then the worst attack, then bytes. If none keeps the quality, weigh the first two equally."""
    score, tolerance = stock.score, _tolerance(stock.clean)
    level = [recipe for recipe in recipes if score(recipe.clean) >= score(stock.clean) - tolerance]
    if not level:
        return max(recipes, key=lambda recipe: (score(recipe.clean) + score(recipe.worst), score(recipe.clean)))
    safest = max(score(recipe.worst) for recipe in level)
    safe = [recipe for recipe in level if score(recipe.worst) >= safest - 2 * tolerance]
    return min(safe, key=lambda recipe: recipe.up + recipe.down)


def _hidden(first: Estimate, second: Estimate) -> bool:
    """Whether chance may explain a difference: it is within its own range over the paired seeds, or there is one seed."""
    gaps = [a - b for a, b in zip(first.values, second.values, strict=False)]
    if first.diverged or second.diverged:
        return False
    return len(gaps) == 1 or abs(statistics.fmean(gaps)) <= max(gaps) - min(gaps)


def _quality(best: _Outcome, stock: _Outcome) -> Card:
    words = f"{_shown(best.clean)} against {_shown(stock.clean)} for {stock.name}."
    if best.clean.diverged or stock.clean.diverged:
        return Card("Quality", "diverged", words, "beaten")
    gain, hidden = best.score(best.clean) - stock.score(stock.clean), _hidden(best.clean, stock.clean)
    size = f"{100 * abs(gain):.1f} points"
    if best.clean.metric != "accuracy":
        size = f"{abs(gain / stock.clean.mean):.1%}" if stock.clean.mean else _rounded(abs(gain))
    if len(best.runs) == 1:
        words += " One seed cannot tell this from chance."
    elif hidden and gain:
        words += " The seeds' spread hides the difference."
    colour = "holds" if gain >= -_tolerance(stock.clean) else "none" if hidden else "beaten"
    return Card("Quality", f"{size} {'better' if gain > 0 else 'worse'}" if gain else "the same", words, colour)


def _attacks_lost(best: _Outcome, stock: _Outcome) -> list[str]:
    """Return the attacks that cost a recipe more than twice the tolerance."""
    floor = best.score(best.clean) - 2 * _tolerance(stock.clean)
    return [attack for attack, final in best.attacked.items() if final.diverged or best.score(final) < floor]


def _defence(best: _Outcome, stock: _Outcome) -> Card:
    margin, lost = 2 * _tolerance(stock.clean), _attacks_lost(best, stock)
    by_result: dict[str, list[str]] = {}
    for attack, final in best.attacked.items():
        gain = best.score(final) - stock.score(stock.attacked[attack])
        result = "better" if gain > margin else "worse" if gain < -margin else "level"
        if result != "level" and len(best.runs) > 1 and _hidden(final, stock.attacked[attack]):
            result += ", within the seeds' spread,"
        by_result.setdefault(result, []).append(attack)
    words = f"Against {stock.name}: {'; '.join(f'{result} under {join(names)}' for result, names in by_result.items())}."
    if lost:
        words = f"It does not hold under {join(lost)}. {words}"
    colour = "beaten" if "better" not in by_result else "none" if lost or "worse" in by_result else "holds"
    return Card("Under attack", f"{_shown(best.worst)} at worst", words, colour)


def _traffic(best: _Outcome, stock: _Outcome) -> Card:
    factor = (stock.up + stock.down) / max(1, best.up + best.down)
    down = "as before" if best.down == stock.down else f"instead of {_size(stock.down)}"
    words = f"Up {_size(best.up)} instead of {_size(stock.up)}, down {_size(best.down)} {down}."
    if factor <= 1:
        return Card("Bytes", "no saving", words, "beaten")
    return Card("Bytes", f"{factor:.1f} times fewer", words, "holds")


def _processor(best: _Outcome, stock: _Outcome, notes: Notes) -> Card:
    node, server = (best.cpu(part) - stock.cpu(part) for part in ("node", "server"))
    imports = notes.import_seconds * total(best.runs[0].records, "exchanges") / best.runs[0].cell.scenario.rounds
    words = (
        f"{_signed(imports)} because a SuperNode imports the plugin for each message, {_signed(node)} for compression, "
        f"and {_signed(server)} on the server. A node's own work takes {duration(stock.cpu('app'))}."
    )
    return Card("Processor time", f"{_signed(imports + node + server)} a round", words)


def _trimmed(best: _Outcome) -> Card:
    if not best.trimmed:
        return Card("Honest nodes", "none trimmed", f"All {best.updates:,} updates counted without attack.", "holds")
    nodes = ", ".join(f"{count} from node {node}" for node, count in best.trimmed.most_common(3))
    words = f"Without attack, {best.trimmed.total():,} of {best.updates:,} updates were trimmed or rejected, including {nodes}."
    return Card("Honest nodes", f"{len(best.trimmed)} trimmed at times", words)


def _timing(trade: Saving) -> Card:
    gains = {speed: trade.seconds(speed) for speed in (_SLOW_LINK, _FAST_LINK)}
    ends = [f"{duration(gain)} {'sooner' if gain > 0 else 'later'} at {speed} Mbit/s" for speed, gain in gains.items()]
    words = f"At equal rounds, a deployed run ends an estimated {' and '.join(ends)}."
    if gains[_SLOW_LINK] <= 0:
        words += f" It saves time {_links(trade)}."
    return Card(
        "Run time",
        f"shorter {_links(trade)}" if gains[_SLOW_LINK] > 0 else f"longer at {_SLOW_LINK} Mbit/s",
        words,
        "holds" if trade.break_even >= _SLOW_LINK else "beaten",
    )


def _headline(recipe: str, quality: Card, defence: Card, trade: Saving) -> str:
    defends, faster = defence.verdict != "beaten", trade.break_even >= _SLOW_LINK
    if quality.verdict == "beaten":
        unless = " unless you expect attackers" if defends else ""
        return f'The plugin does not pay at this number of rounds{unless}: its best recipe, "{recipe}", loses quality.'
    timing = f"saves time {_links(trade)}" if faster else f"makes a run slower at {_SLOW_LINK} Mbit/s or more"
    if quality.verdict == "none":
        return f'Undecided: "{recipe}" {timing}, and ends {quality.headline}, which may be chance. Try more --seeds.'
    if not defends and not faster:
        return f'The plugin does not pay here: "{recipe}" gains nothing clear under attack, and {timing}.'
    attacks = {"holds": "holds under these attacks", "none": "withstands the attacks in part"}
    defending = attacks.get(defence.verdict, "gains nothing clear under attack")
    if not faster:
        return f'Take "{recipe}" only for its defence: it keeps the quality and {defending}, but {timing}.'
    return f'Take "{recipe}": it keeps the quality, {timing}, and {defending}.'


def _costs(stock: _Outcome, recipes: Sequence[_Outcome], notes: Notes) -> Table:
    rows = [[stock.name, _size(stock.up), _size(stock.down), "", ""]]
    for recipe in recipes:
        trimmed, trade = recipe.trimmed.total() / recipe.updates, recipe.saving(stock, notes.import_seconds)
        rows.append([recipe.name, _size(recipe.up), _size(recipe.down), f"{trimmed:.0%}", _links(trade)])
    return Table("costs", "A run without attack", ["recipe", "up", "down", "honest trimmed", "saves time"], rows, labels=1)


def _results(section: Section, stock: _Outcome, recipes: Sequence[_Outcome]) -> Table:
    scenario, seeds = stock.runs[0].cell.scenario, len(stock.runs)
    caption = (
        f"{scenario.app.metric if scenario.app else section.metric} after round {scenario.rounds}, {section.better} is better; "
        f"{section.settings[-1][0]} of {scenario.nodes} nodes Byzantine under attack; "
        + (f"mean ± half the range of {seeds} seeds" if seeds > 1 else "one seed")
    )
    rows = [[outcome.name, *map(_shown, (outcome.clean, *outcome.attacked.values()))] for outcome in (stock, *recipes)]
    return Table("results", caption, ["recipe", "no attack", *stock.attacked], rows, labels=1)


def _shown(final: Estimate) -> str:
    if final.diverged:
        return "diverged"
    if final.metric == "accuracy":
        return f"{100 * final.mean:.1f}" + (f"±{final.spread:.1%}" if len(final.values) > 1 else "%")
    return f"{final.mean:.4g}" + (f"±{final.spread:.2g}" if len(final.values) > 1 else "")


def _links(trade: Saving) -> str:
    return {0.0: "on no link", math.inf: "on any link"}.get(trade.break_even) or f"below {_rounded(trade.break_even, 1)} Mbit/s"


def _rounded(value: float, digits: int = 2) -> str:
    return f"{float(f'{value:.{digits}g}'):,g}"


def _size(size: float) -> str:
    scale, unit = next((pair for pair in ((1e9, "GB"), (1e6, "MB")) if size >= pair[0]), (1e3, "kB"))
    return f"{_rounded(size / scale)} {unit}"


def _signed(seconds: float) -> str:
    return ("-" if seconds < 0 else "+") + duration(seconds)


def duration(seconds: float) -> str:
    """Return the length of a time span to two digits, with its unit."""
    scale, unit = next((pair for pair in ((3600, "h"), (60, "min"), (1, "s")) if abs(seconds) >= pair[0]), (1e-3, "ms"))
    return f"{_rounded(abs(seconds) / scale)} {unit}"

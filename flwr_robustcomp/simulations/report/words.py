"""The summary of a comparison, as text and as cards."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from flwr_robustcomp._internal.metric_names import SIGNS
from flwr_robustcomp.defence.measurements import OTHER_INPUTS, TRIGGER, listed
from flwr_robustcomp.observers.records.round_record import findings_in, is_saving, senders, volume
from flwr_robustcomp.observers.records.state import RunState
from flwr_robustcomp.simulations.report.estimate import quantity
from flwr_robustcomp.simulations.report.filtering import most_left_out
from flwr_robustcomp.simulations.report.section import Run, Section, Setting
from flwr_robustcomp.simulations.report.verdicts import Defence, Verdicts, partial_note, seeds_behind
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK


def summary(section: Section, verdicts: Verdicts) -> list[str]:
    """Return the summary of a comparison, in lines of one or two sentences.

    It gives the number of runs, the best and worst defence under each attack, and the traffic. It also says which attacks beat
    the first-listed strategy, and which beat norm thresholding. For a deployment, it gives the final metric and the node that
    was excluded most often.
    """
    if deployments := [_deployment_in_words(section, run, run.deployment) for run in section.runs if run.deployment]:
        return deployments + _roster_warning(section)
    attacks = [setting for setting in section.settings if setting[1] != NO_ATTACK]
    planned = len({cell.scenario.seed for cell in section.cells})
    seeds = len({run.cell.scenario.seed for run in section.runs})
    some = f"{seeds} of " if seeds < planned else ""
    lines = [
        f"{_count(len(section.strategies), 'defence')} against {_count(len(attacks), 'attack')} with "
        f"{_count(len(section.compressors), 'compressor')} and {some}{_count(planned, 'seed')}: {len(section.runs)} of "
        f"{_count(len(section.cells), 'run')} finished."
    ]
    if not section.runs:
        return [*lines, "No run has finished, so there is nothing to say yet."]
    if seeds == 1:
        lines.append("With one seed nothing says how much of a difference is chance; figures are rounded to two digits.")
    if absent := dict.fromkeys(section.name_of(key[1]) for key in verdicts.finals if key in verdicts.unattacked):
        lines.append(f"Under {join(absent)}, results get no grade where nobody attacked in a run.")
    if attacks and not verdicts.comparable:
        lines.append(incomparable(section))
    else:
        for subject in _subjects(section):
            lines += beaten_in_words(section, verdicts, subject)
    for setting in section.settings:
        if text := _extremes(section, verdicts, setting):
            lines.append(f"{text}{partial_note(section, dict(verdicts.ranked(setting)), [setting])}.")
    lines += _named_for_inputs(section)
    return [
        line[0].upper() + line[1:] for line in [*lines, *cost_in_words(section), *_time(section), *_roster_warning(section)]
    ]


def _time(section: Section) -> list[str]:
    """Return a line with each defence's longest simulated run time, as a list; empty if the runs do not simulate time."""
    longest: dict[str, float] = {}
    for run in section.runs:
        if (seconds := run.records[-1].get("virtual_seconds")) is not None:
            longest[run.cell.group.strategy] = max(seconds, longest.get(run.cell.group.strategy, 0.0))
    times = ", ".join(f"{strategy} {seconds:,.0f} s" for strategy, seconds in longest.items())
    return [f"These grades are of the last round, whatever its virtual time: {times}."] * bool(longest)


def _named_for_inputs(section: Section) -> list[str]:
    """Return a line on the first run with a backdoor in which nodes are named for their inputs, if any."""
    for run in section.runs:
        if "backdoor" not in run.records[-1] or not run.cell.group.byzantine:
            continue
        named = [str(finding.node) for finding in findings_in(run.records) if finding.kind in (TRIGGER, OTHER_INPUTS)]
        if named:
            group = run.cell.group
            return [f"Under {group.attack}, {group.strategy} named these nodes for inputs that others lack: {listed(named)}."]
    return []


def _roster_warning(section: Section) -> list[str]:
    """Return the first warning about nodes in a run without attack, or a deployment's last, and how many nodes it has named."""
    clean = section.of(attack=NO_ATTACK)
    warnings = [(run, text) for run in clean for record in run.records if (text := record.get("roster_warning"))]
    if not warnings:
        return []
    run, text = warnings[-1 if section.deployed else 0]
    who = "The server" if section.deployed else f"Without attack, {run.cell.group.strategy}"
    named = len(findings_in(run.records))
    return [f"{who} warned: {text.splitlines()[0]}" + f" It has findings on {named:,} nodes in all." * (named > 1)]


def _deployment_in_words(section: Section, run: Run, state: RunState) -> str:
    """Describe how a deployment stands, its last measured metric, and the node whose updates were excluded most often."""
    left_out = "The defence dropped no update."
    if most := most_left_out(run):
        node, rounds = most[0]
        who = f"Node {node} was" if [row[1] for row in most].count(rounds) == 1 else f"Node {node} and others were"
        left_out = f"{who} left out most often, in {rounds} rounds; `robustcomp watch` says why."
    status = f"{state.status} " if state.status else ""
    sentences = [f"{run.cell.scenario.problem.name}: {status}after {state.progress}."]
    if run.ends_collapsed(section.metric, SIGNS[section.better]):
        sentences.append("The model has collapsed.")
    sentences.append(left_out)
    sentences += [mark.sentence for mark in state.milestones]
    if state.abandoned:
        sentences.append("The abandoned rounds are grey in the charts by round, and count nowhere.")
    return " ".join(sentences)


def incomparable(section: Section) -> str:
    """Return the sentence which explains that there are no verdicts, for lack of an unattacked result."""
    none = "No run without attack has ended with a figure" if _has_clean(section) else "There is no run without attack"
    return f"{none} to compare with, so nothing is said about who withstands what."


def _has_clean(section: Section) -> bool:
    return any(attack == NO_ATTACK for _, attack in section.settings)


def _subjects(section: Section) -> list[str]:
    """Return the strategies to discuss in the summary: the first listed and norm thresholding, or all for a user's app."""
    if section.cells[0].scenario.app:  # the user chooses among all of them
        return section.strategies
    rows = {cell.group.strategy: cell.scenario.strategy for cell in section.cells}
    norm = [row for row, made in rows.items() if made.name == "norm-threshold" and made.params.get("trim", 0) not in (0, "0")]
    first = section.strategies[0]
    return [first] if first in norm else [first, *norm[:1]]


def beaten_in_words(section: Section, verdicts: Verdicts, subject: str) -> list[str]:
    """Describe which attacks the strategy ``subject`` withstands and which beat it.

    One line lists the attacks that it withstands. Each attack that beats it gets a line, which names the defences that
    withstand that attack. A last line says so if none beats it, or if that is unknown for lack of an unattacked run.
    """
    attacks = [setting for setting in section.settings if setting[1] != NO_ATTACK]
    variants = [defence for defence in dict.fromkeys(d for d, _ in verdicts.finals) if defence.strategy == subject]
    lines, withstood = [], []
    basis = partial_note(section, variants, section.settings)
    for setting in attacks:
        stand = [defence for defence in variants if verdicts.withstands(defence, setting)]
        if stand:
            withstood.append(section.name_of(setting) + _with(stand, variants))
        if not (beaten := [defence for defence in variants if verdicts.beaten(defence, setting)]):
            continue
        values = join(str(verdicts.finals[defence, setting]) + verdicts.backdoor_note(defence, setting) for defence in beaten)
        answer = _others_in_words(section, verdicts, subject, setting)
        figures = f"{section.metric} {values}{partial_note(section, beaten, [(0, NO_ATTACK), setting])}"
        lines.append(f"{subject} is beaten by {section.name_of(setting)}{_with(beaten, variants)} ({figures}). {answer}")
    unknown = [defence for defence in variants if verdicts.clean(defence) is None]
    known = all(verdicts.withstands(defence, setting) is not None for defence in variants for setting in attacks)
    if attacks and unknown:
        lines.append(
            f"{subject}{_with(unknown, variants)} has no finished run of its own without attack, "
            "so nothing is said about what beats it."
        )
    elif attacks and known and not lines:
        weak = "" if withstood else ", but it ends far from the best without attack"
        lines = [f"No attack of this table beats {subject}{weak}{basis}."]
    return ([f"{subject} withstands {join(withstood)}{basis}."] if withstood else []) + lines


def _others_in_words(section: Section, verdicts: Verdicts, subject: str, setting: Setting) -> str:
    """Name the other defences that withstand an attack, or else those that it does not beat."""
    others = [defence for defence, _ in verdicts.ranked(setting) if defence.strategy != subject]
    holding = dict.fromkeys(name_of(section, defence) for defence in others if verdicts.withstands(defence, setting))
    basis = partial_note(section, others, [setting])
    if holding:
        return f"{join(holding)} {'withstands' if len(holding) == 1 else 'withstand'} it{basis}."
    comparable = [defence for defence in others if verdicts.clean(defence) is not None]
    weak = dict.fromkeys(name_of(section, defence) for defence in comparable if verdicts.grade(defence, setting) == "weak")
    if weak:
        end = "ends" if len(weak) == 1 else "end"
        return f"It does not beat {join(weak)}, which {end} far from the best without attack{basis}."
    return f"No other one withstands it{basis if others else ''}."


def _with(some: Sequence[Defence], of: Sequence[Defence]) -> str:
    """Return " with A and B", naming the compressors of the defences in ``some``; "" if ``some`` equals ``of``."""
    return "" if len(some) == len(of) else f" with {join(defence.compressor for defence in some)}"


def _extremes(section: Section, verdicts: Verdicts, setting: Setting) -> str:
    """Name the best and worst defence under an attack, or say that all lie within the seeds' spread; without a full stop."""
    ranked = verdicts.ranked(setting)
    if len(ranked) < 2:
        return ""
    (best, top), (worst, bottom) = ranked[0], ranked[-1]
    tied = [d for d, e in ranked if not e.diverged and not top.diverged and abs(e.mean - top.mean) <= e.spread + top.spread]
    where = section.name_of(setting)
    if verdicts.backdoored(worst, setting):
        first, last = (f"{name_of(section, d)}, {e}{verdicts.backdoor_note(d, setting)}" for d, e in (ranked[0], ranked[-1]))
        return f"{where}: best is {first}; worst is {last}"
    if len(tied) == len(ranked):
        return f"{where}: all defences end within each other's spread, {top} to {bottom}"
    also = f", within the spread of {_count(len(tied) - 1, 'other')}" if len(tied) > 1 else ""
    return f"{where}: best is {name_of(section, best)}, {top}{also}; worst is {name_of(section, worst)}, {bottom}"


def cost_in_words(section: Section) -> list[str]:
    """Describe the size of an update under each compressor, and its ratio to dense float32."""
    if section.dimension is None:
        return []
    dense = 4 * section.dimension
    texts = []
    for compressor in section.compressors:
        sizes = [
            record["bytes"] / max(1, senders(record, run.asked))
            for run in section.of(compressor=compressor)
            for record in run.records[1:]
            if record.get("bytes")
        ]
        if sizes:
            size = math.fsum(sizes) / len(sizes)
            times = f"{quantity(dense / size, None)} times less" if is_saving(dense / size) else "no saving"
            texts.append(f"{size:,.0f} with {compressor} ({times})")
    return (
        [f"One update of {section.dimension:,} coordinates takes {dense:,} bytes as float32: {join(texts)}."] if texts else []
    )


def join(items: Iterable[str]) -> str:
    """Join items as an English list: "a, b and c"."""
    texts = list(items)
    return texts[0] if len(texts) == 1 else f"{', '.join(texts[:-1])} and {texts[-1]}" if texts else ""


def name_of(section: Section, defence: Defence) -> str:
    """Return a defence's name, with its compressor where it was run with several."""
    compressors = section.compressors_of(defence.strategy)
    return f"{defence.strategy} with {defence.compressor}" if len(compressors) > 1 else defence.strategy


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


_NAMED = 3
"""The most defences that a card lists by name; the rest are only counted."""


@dataclass(frozen=True)
class Card:
    """One finding at the top of a report: a topic (``label``), a short result (``headline``) and its evidence (``words``).

    ``verdict`` sets the colour: "holds", "beaten" or "none".
    """

    label: str
    headline: str
    words: str
    verdict: str = "none"


def cards(section: Section, verdicts: Verdicts) -> list[Card]:
    """Return a comparison's summary cards: the best defence, the attacks that succeed, and the traffic saved."""
    attacks = verdicts.attacks
    best = _most_robust(section, verdicts, attacks)
    findings = [] if best is None or section.deployed else [_use(section, verdicts, attacks, best)]
    if verdicts.comparable:
        findings += [card for setting in attacks if (card := _beats(section, verdicts, setting))]
    return [*findings, *([_bytes(section, verdicts, best)] if best and section.runs else [])]


def _most_robust(section: Section, verdicts: Verdicts, attacks: list[Setting]) -> Defence | None:
    """Return the defence that withstands the most ``attacks``; None if no defence has a result under all of them.

    Ties go to the defence whose worst result is best. If the seeds cannot tell that from another's, a clear lead without
    attack decides.
    """
    settings = attacks or _unattacked(section)
    worst = {defence: setting for defence, setting in verdicts.worst(settings).items() if verdicts.faced(defence, settings)}
    held = {defence: sum(bool(verdicts.withstands(defence, setting)) for setting in attacks) for defence in worst}
    best = max(worst, key=held.__getitem__, default=None)
    if best is None:
        return None
    best_worst = verdicts.finals[best, worst[best]]
    for defence, setting in worst.items():
        is_level = held[defence] == held[best] and not verdicts.leads(best_worst, verdicts.finals[defence, setting])
        clean, best_clean = verdicts.clean(defence), verdicts.clean(best)
        if is_level and clean and best_clean and not clean.diverged and verdicts.leads(clean, best_clean):
            best = defence
    return best


def _unattacked(section: Section) -> list[Setting]:
    return [setting for setting in section.settings if setting[1] == NO_ATTACK]


def _use(section: Section, verdicts: Verdicts, attacks: list[Setting], best: Defence) -> Card:
    setting = verdicts.worst(attacks or _unattacked(section))[best]
    worst = f"Its worst result is {verdicts.figures[best, setting]}, under {section.name_of(setting)}."
    basis = _basis(section, [best], section.settings)
    if not attacks or not verdicts.comparable:
        return Card("Best here", name_of(section, best), worst + basis)
    held = sum(bool(verdicts.withstands(best, setting)) for setting in attacks)
    if len(attacks) == 1:
        worst = f"It ends at {verdicts.figures[best, setting]}."
    if not held or verdicts.finals[best, setting].diverged:
        words = f"No defence withstands more than {held} of {len(attacks)} attacks."
        return Card("Use", "none of these", words + _basis(section, verdicts.worst(attacks), section.settings), "beaten")
    several = (
        f"{held} of {len(attacks)} attacks" if held < len(attacks) else "both attacks" if held == 2 else f"all {held} attacks"
    )
    count = several if len(attacks) > 1 else section.name_of(attacks[0])
    return Card("Use", name_of(section, best), f"It withstands {count}. {worst}{basis}", "holds")


def _beats(section: Section, verdicts: Verdicts, setting: Setting) -> Card | None:
    """Return a summary card that names the defences which the attack ``setting`` breaks; None if it breaks none."""
    beaten = [defence for defence, _ in verdicts.ranked(setting) if verdicts.beaten(defence, setting)]
    if not beaten:
        return None
    worst = beaten[-1]
    names = list(dict.fromkeys(defence.strategy for defence in reversed(beaten)))
    more = [f"{len(names) - _NAMED} more"] if len(names) > _NAMED else []
    words = f"{name_of(section, worst)} ends at {verdicts.figures[worst, setting]}{verdicts.backdoor_note(worst, setting)}."
    if len(beaten) > len(names):
        words += f" {len(beaten)} of {len(verdicts.ranked(setting))} combinations are beaten."
    words += _basis(section, beaten, [(0, NO_ATTACK), setting])
    return Card(f"{section.name_of(setting)} beats", join([*names[:_NAMED], *more]), _sentence(words), "beaten")


def _bytes(section: Section, verdicts: Verdicts, best: Defence) -> Card:
    best_runs = section.of(strategy=best.strategy, compressor=best.compressor)
    saved, ways = _saving(best_runs, section.dimension)
    if all((run.cell.scenario.compressor.name, run.cell.scenario.downlink.name) == ("identity", "dense") for run in best_runs):
        saved = min(saved, 1.0)  # only the arrays' headers are gone
    unsaved = "no saving known" if math.isnan(saved) else "no saving"
    headline = f"{quantity(saved, None)} times fewer bytes" if is_saving(saved) else unsaved
    words = f"{name_of(section, best)}, {ways}, against the dense model."
    average = next((run for run in section.runs if run.is_dense_average and run.cell.group.attack == NO_ATTACK), None)
    defences = [best]
    if average is not None and verdicts.clean(best) is not None and not best_runs[0].is_dense_average:
        defences.append(Defence(average.cell.group.compressor, average.cell.group.strategy))
        clean, dense = (verdicts.figures[defence, (0, NO_ATTACK)] for defence in defences)
        baseline = "the unchanged app" if best_runs[0].cell.scenario.app else "dense FedAvg"
        words += f" Without attack it ends at {clean}, and {baseline} at {dense}."
    return Card("Traffic", headline, _sentence(words) + _basis(section, defences, section.settings))


def _basis(section: Section, defences: Collection[Defence], settings: Collection[Setting]) -> str:
    """Return a sentence to append, with the seeds behind a card. A deployment has none."""
    return "" if section.deployed else f" This rests on {seeds_behind(section, defences, settings)}."


def _sentence(words: str) -> str:
    return words[0].upper() + words[1:]


def _saving(runs: list[Run], dimension: int | None) -> tuple[float, str]:
    """Return the ratio of uncompressed to actual traffic (NaN if unknown), and its scope: "both ways" or "to the server"."""
    volumes = [volume(run.records) for run in runs]
    both = [sent.dense / sent.total for sent in volumes if sent.dense and sent.down is not None and sent.total]
    if both:
        return statistics.fmean(both), "both ways"
    up = [
        4 * dimension * run.cell.scenario.asked * (len(run.records) - 1) / sent.up
        for run, sent in zip(runs, volumes, strict=True)
        if dimension and sent.up
    ]
    return (statistics.fmean(up) if up else math.nan), "to the server"

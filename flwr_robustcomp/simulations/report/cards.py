"""The summary cards at the top of a report."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection
from dataclasses import dataclass

from flwr_robustcomp.observers.records.traffic import is_saving, volume
from flwr_robustcomp.simulations.report.estimate import quantity
from flwr_robustcomp.simulations.report.section import Run, Section, Setting
from flwr_robustcomp.simulations.report.seeds import seeds_behind
from flwr_robustcomp.simulations.report.verdicts import Defence, Verdicts
from flwr_robustcomp.simulations.report.words import join, name_of
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK

__all__ = ["Card", "cards"]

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

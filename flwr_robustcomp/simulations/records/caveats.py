"""The warnings beside a recorded result, and the evidence that its attack has happened."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from flwr_robustcomp.clients.attacks.base import Attack
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.baselines import was_screened
from flwr_robustcomp.simulations.scenario.suite import SuiteCell
from flwr_robustcomp.simulations.scenario.unused import begins_too_late


def absence_of_attack(mods: Iterable[object], senders: Collection[int], round_: int, seed: int) -> RoundRecord:
    """Return the field for a round in which the ``mods`` have an attack, but none of the partitions that replied ran it."""
    attacks = [mod for mod in mods if isinstance(mod, Attack)]
    has_struck = any(attack.lies(partition, round_, seed) for attack in attacks for partition in senders)
    return {"unattacked": True} if attacks and senders and not has_struck else {}


def was_never_attacked(scenario: Scenario, records: Sequence[RoundRecord]) -> bool:
    """Whether a run has attackers, but the server got no update of the attack in any round."""
    if not scenario.byzantine:
        return False
    return begins_too_late(scenario) or sum(bool(record.get("unattacked")) for record in records) >= scenario.rounds


MARK = " \N{DAGGER}"
"""Follows a figure whose runs have a warning, or of whose seeds some failed."""


def caveats_of(scenario: Scenario, line: CellLine | None, records: Sequence[RoundRecord]) -> list[str]:
    """Return a run's failure, or else the warnings in its line of the index and those that its rounds show."""
    if line is not None and line.failure:
        return [f"failed: {printable(line.failure, 4000)}"]
    caveats = [] if line is None else [printable(warning, 500) for warning in line.warnings]
    if was_never_attacked(scenario, records):
        caveats.append("nobody attacked, because no attacker sent an update in a round of the attack's schedule")
    if line is not None and not scenario.app and was_screened(scenario.strategy, line.settings.get("strategy", {})):
        caveats.append("it ran behind the length screen, as baselines did in earlier releases")
    rejected = {(int(node), reason) for record in records for node, reason in record.get("rejected", {}).items()}
    attackers = scenario.byzantine_partitions if rejected else frozenset()
    for is_attacker, reason in sorted({(node in attackers, reason) for node, reason in rejected}):
        if reason == Reason.ERROR_REPLY:
            who = "attackers" if is_attacker else "honest nodes"
            caveats.append(f"{who} sent no update in some rounds, as when it is not finite or a privacy budget is spent")
        elif not is_attacker:
            caveats.append(f"replies of honest nodes were rejected ({printable(reason)})")
    skipped = [record["skipped"] for record in records if record.get("skipped")]
    if skipped:
        caveats.append(f"some rounds left the model as it was ({printable(skipped[0])})")
    return caveats


def footnotes(caveats: Mapping[SuiteCell, Iterable[str]]) -> list[str]:
    """Return a line for each distinct warning, with the strategies whose runs have it."""
    by_text: dict[str, list[SuiteCell]] = {}
    for cell, texts in caveats.items():
        for text in texts:
            by_text.setdefault(text, []).append(cell)
    lines = []
    for text, cells in by_text.items():
        strategies = listed(list(dict.fromkeys(cell.group.strategy for cell in cells)))
        runs = "1 run" if len(cells) == 1 else f"{len(cells)} runs"
        lines.append(f"{MARK.strip()} {strategies} ({runs}): {text}")
    return lines

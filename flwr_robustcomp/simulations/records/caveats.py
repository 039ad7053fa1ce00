"""The warnings that stand beside a recorded run's result, in the terminal and in the report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from flwr_robustcomp.defence.log import listed
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import printable
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations.records.attacked import was_never_attacked
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.baselines import was_screened
from flwr_robustcomp.simulations.scenario.suite import SuiteCell

__all__ = ["MARK", "caveats_of", "footnotes"]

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

"""The evidence that a run's attack has happened: a schedule may never be on, and sampling may never ask an attacker."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from flwr_robustcomp.clients.attacks.base import Attack
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.unused import begins_too_late

__all__ = ["absence_of_attack", "was_never_attacked"]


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

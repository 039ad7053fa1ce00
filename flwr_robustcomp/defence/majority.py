"""`HonestMajority`, the stage that checks whether enough updates are left to outvote the attackers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar

from flwr_robustcomp.defence.budget import FEWEST_DEFENDED
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.errors import ConfigurationError


@dataclass(frozen=True)
class HonestMajority(Stage):
    """Skip a round with fewer than 2t + 1 updates. It runs before stages that compare nodes, unless filters or a root do.

    Malformed replies first lower a count. A fraction is lowered instead, and the report says so, unless nodes are late or no
    attacker could be outvoted. Up to three nodes always go on.
    """

    name: ClassVar[str] = "honest-majority"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Raise `ConfigurationError` to skip the round, or note that fewer attackers are outvoted than expected."""
        budget = survivors.budget
        updates = len(survivors.round_)
        outvoted = (updates - 1) // 2
        wanted = min(budget.left(self.trim), budget.left(self.trim, scarce=True))
        if wanted <= outvoted:
            return survivors, state
        is_defended = outvoted > 0 and not budget.missing
        if isinstance(self.trim, int) or (not is_defended and survivors.asked > FEWEST_DEFENDED):
            raise self._too_few(wanted, updates)
        filtered = replace(survivors.filtered, weakened=f"{self.name} for {outvoted} of {wanted}")
        return replace(survivors, filtered=filtered), state

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` if every round of so many nodes would be skipped."""
        if isinstance(self.trim, int) and nodes <= 2 * self.trim:
            raise self._too_few(self.trim, nodes)

    def _too_few(self, trim: int, updates: int) -> ConfigurationError:
        return ConfigurationError(f"{self.name!r} with trim {trim} needs at least {2 * trim + 1} updates, got {updates}")

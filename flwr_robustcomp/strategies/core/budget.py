"""`Budget`: how many of a round's updates may be Byzantine."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.report import Rejection

__all__ = ["FEWEST_DEFENDED", "Budget"]

FEWEST_DEFENDED = 3
"""The fewest nodes among which the honest ones outnumber a Byzantine one."""


@dataclass(frozen=True)
class Budget:
    """Turns a configured trim into this round's count. Every stage and strategy takes its count from here.

    Attributes
    ----------
    accepted : int
        The number of updates.
    missing, absent, rejected, policy
        As in `Round`.
    spent : int
        The updates that a screen has dropped, which count as Byzantine.
    rounds_down : bool
        Whether a fraction is rounded down, though not to zero, where rounding it up would reach a third of the nodes.
    """

    accepted: int
    missing: int
    absent: int
    rejected: Sequence[Rejection]
    policy: Policy
    spent: int = 0
    rounds_down: bool = False

    @property
    def nodes(self) -> int:
        """The number of nodes that a fraction applies to: all but those that sent garbage."""
        return self.accepted + self.missing + self.absent

    def _rounded(self, trim: int | float) -> int | float:
        down = math.floor(trim * self.nodes + 1e-9) if self.rounds_down and isinstance(trim, float) else 0
        return down / self.nodes if down and 3 * trim_of(trim, self.nodes) >= self.nodes else trim

    def counted(self, trim: int | float) -> int | float:
        """Return a trim. Attackers never stay away, so a fraction also applies to the nodes that sent no update.

        Absent nodes raise it only as far as the updates can outvote it; see `wanted`.
        """
        trim = self._rounded(trim)
        if not self.missing and not self.absent:
            return trim
        return max(trim_of(trim, self.accepted + self.missing), min(self.wanted(trim), (self.accepted - 1) // 2))

    def wanted(self, trim: int | float) -> int:
        """Return how many of the `nodes` a trim stands for."""
        return trim_of(self._rounded(trim), self.nodes)

    def expected(self, trim: int | float) -> int:
        """Return how many Byzantine updates to expect before any screen or rejection counts."""
        return trim_of(self.counted(trim), self.accepted)

    def left(self, trim: int | float, *, scarce: bool = False) -> int:
        """Return how many of the remaining updates may be Byzantine. If updates are scarce, rejections count against it."""
        charged = trim_of(self.policy.left_to_trim(self.counted(trim), self.rejected, short=scarce), self.accepted)
        return max(0, charged - self.spent)

    def shortfall(self, trim: int | float) -> str | None:
        """Say so if too many nodes are absent for the whole trim."""
        expected, wanted = self.expected(trim), self.wanted(trim)
        return f"trim {expected} of {wanted}, because {self.absent} nodes sent no update" if expected < wanted else None

    def charged(self, count: int) -> Budget:
        """Return the budget after a screen has dropped so many updates."""
        return replace(self, spent=self.spent + count)

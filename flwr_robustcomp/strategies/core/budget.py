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
"""The smallest number of nodes in which honest nodes can outnumber one Byzantine node."""


@dataclass(frozen=True)
class Budget:
    """Converts a configured count or fraction of Byzantine nodes (``trim``) into the number to assume in one round.

    Attributes
    ----------
    accepted : int
        The number of updates.
    missing, absent : int
        The numbers of nodes that the round did not wait for, and of others that sent no update.
    rejected, policy
        The invalid replies, and how they are handled.
    spent : int
        The number of updates that stages have already dropped; they count as Byzantine.
    rounds_down : bool
        Whether a fraction is rounded down, though not to zero, where rounding it up would reach a third of the nodes.
    left_out : int
        The number of nodes that the operator has taken out of the run. They count as Byzantine if too few updates remain.
    """

    accepted: int
    missing: int
    absent: int
    rejected: Sequence[Rejection]
    policy: Policy
    spent: int = 0
    rounds_down: bool = False
    left_out: int = 0

    @property
    def nodes(self) -> int:
        """The number of nodes that a Byzantine fraction applies to: all except the senders of malformed replies."""
        return self.accepted + self.missing + self.absent

    def _rounded(self, trim: int | float) -> int | float:
        down = math.floor(trim * self.nodes + 1e-9) if self.rounds_down and isinstance(trim, float) else 0
        return down / self.nodes if down and 3 * trim_of(trim, self.nodes) >= self.nodes else trim

    def counted(self, trim: int | float) -> int | float:
        """Return how many updates may be Byzantine, given the configured count or fraction ``trim``.

        If every node sent an update, a fraction is returned as a fraction. Otherwise it becomes a count out of all nodes, since
        every attacker may have replied. Late nodes count in full. Nodes that are absent for other reasons raise the count only
        while it stays below half of the updates.
        """
        trim = self._rounded(trim)
        if not self.missing and not self.absent:
            return trim
        return max(trim_of(trim, self.accepted + self.missing), min(self.wanted(trim), (self.accepted - 1) // 2))

    def wanted(self, trim: int | float) -> int:
        """Convert the configured Byzantine count or fraction ``trim`` to a count, including nodes that sent no update."""
        return trim_of(self._rounded(trim), self.nodes)

    def _remaining(self, trim: int | float, *, scarce: bool = False) -> int | float:
        """Return `counted`; a count is lowered by the nodes that are left out if it would otherwise stall the run."""
        count = self.counted(trim)
        if isinstance(count, int) and (scarce or 2 * count >= self.accepted):
            return max(0, count - self.left_out)
        return count

    def expected(self, trim: int | float) -> int:
        """Return the number of Byzantine updates to expect, before dropped and rejected replies are deducted."""
        return trim_of(self._remaining(trim), self.accepted)

    def left(self, trim: int | float, *, scarce: bool = False) -> int:
        """Return how many of the updates not yet dropped may be Byzantine, for a configured count or fraction ``trim``.

        ``scarce`` says that updates are too few; malformed replies are then deducted from a count, whatever the policy.
        """
        remaining = self._remaining(trim, scarce=scarce)
        charged = trim_of(self.policy.left_to_trim(remaining, self.rejected, short=scarce), self.accepted)
        return max(0, charged - self.spent)

    def shortfall(self, trim: int | float) -> str | None:
        """Return a warning if too few updates arrived to tolerate ``trim`` attackers; otherwise None."""
        expected = trim_of(self.counted(trim), self.accepted)
        wanted = self.wanted(trim)
        return f"trim {expected} of {wanted}, because {self.absent} nodes sent no update" if expected < wanted else None

    def charged(self, count: int) -> Budget:
        """Return a copy in which ``count`` more updates have been dropped as Byzantine, so fewer attackers remain."""
        return replace(self, spent=self.spent + count)

"""`Exclusions`, the limit on the nodes that all stages together drop for good."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Self

from flwr_robustcomp.strategies.core.filtering import Budget
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["Exclusions"]


@dataclass(frozen=True)
class Exclusions:
    """The ``nodes`` that are dropped for good: at ``most`` as many as may be Byzantine in the whole ``federation``.

    Each of them uses up one of a round's t drops, so that `Survivors.suspects` leaves the other stages only the rest.
    """

    nodes: frozenset[int] = frozenset()
    federation: frozenset[int] = frozenset()
    most: int = 0

    @classmethod
    def of(cls, round_: Round, budget: Budget, trims: Sequence[int | float], connected: Iterable[int]) -> Self:
        """Return the limit, without any nodes. A count in ``trims`` is one of the round's sample, and grows in proportion."""
        federation = frozenset({*connected, *round_.nodes})
        asked = max(1, budget.nodes, round_.asked)
        size = max(asked, len(federation))
        whole = replace(budget, accepted=size, missing=0, absent=0)
        counts = [trim * size // asked if isinstance(trim, int) else whole.wanted(trim) for trim in trims]
        return cls(federation=federation, most=max(counts, default=0))

    def allows(self, nodes: Collection[int]) -> bool:
        """Whether all these nodes could be Byzantine. Those that have left do not count."""
        return len(self.federation.intersection(nodes)) <= self.most

    def with_first(self, named: Iterable[int]) -> Self:
        """Exclude as many of the ``named`` nodes as is allowed, in their order."""
        present = [node for node in dict.fromkeys(named) if node in self.federation]
        return replace(self, nodes=frozenset(present[: self.most]))

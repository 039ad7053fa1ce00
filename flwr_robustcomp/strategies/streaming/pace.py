"""`Pace`, the rule by which an asynchronous round goes on without its slow nodes."""

from __future__ import annotations

import math
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from flwr.app import Message

__all__ = ["Pace"]


@dataclass(frozen=True)
class Pace:
    """Says how long training or evaluation waits for each node. The default waits for all.

    The pace is the time by which half of the nodes have answered, and at least ``fewest``. Nodes that failed are not counted.

    Attributes
    ----------
    patience : callable
        Returns a node's time limit as a multiple of the pace, or None if the round needs its reply.
    is_answer : callable
        Whether a reply counts as an answer.
    reserve : set of int
        The nodes that get their message only if the others are too few to set the pace, or if one of those has been silent for
        ``stalled_after`` seconds.
    """

    patience: Callable[[int], float | None] = lambda node: None
    is_answer: Callable[[Message], bool] = lambda reply: not reply.has_error()
    fewest: int = 0
    reserve: AbstractSet[int] = frozenset()
    stalled_after: float = math.inf

    def lacking(self, answered: int, pending: int, failed: int) -> int:
        """Return how many more answers it takes to set the pace, given the numbers of nodes in each state."""
        if self.reserve and not answered and failed > pending:  # the app fails, so the reserve would fail too
            return 0
        return max(0, self.fewest - answered, math.ceil((pending - answered) / 2))

"""Slow nodes: the time that quick rounds save is spent waiting for nodes that miss the straggler limit."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable

_MARGIN = 1.25
"""A node is expected to take up to this multiple of its last time."""


class SlowNodes:
    """Decides which rounds wait for the nodes that are slower than the straggler limit, for one type of message.

    What a round leaves of its limit is saved. A node that has shown that it replies, though late, is awaited for as long as the
    savings last, and sits out while they are too small. So its updates are fresh, and pass the defence like any other. All
    rounds together take no longer than their limits allow, whatever a Byzantine minority does.

    In a long run with straggler factor f, a node that takes k > f times as long as most is in about (f - 1) / (k - 1) of them.

    Attributes
    ----------
    limit : float
        The last round's straggler limit in seconds.
    savings : float
        The seconds by which a round may exceed its limit.
    """

    def __init__(self) -> None:
        self.limit = 0.0
        self.savings = 0.0
        self._seconds: defaultdict[int, deque[float]] = defaultdict(lambda: deque([0.0, 0.0], maxlen=2))

    def record_reply(self, node: int, seconds: float) -> None:
        """Record how long a node took to reply, in its round or after it."""
        self._seconds[node].append(seconds)

    def record_round(self, limit: float, seconds: float) -> None:
        """Record a round's straggler limit, and how long it took."""
        self.limit = limit
        self.savings = max(0.0, self.savings + limit - seconds)

    def among(self, nodes: Iterable[int], timeout: float) -> set[int]:
        """Return the nodes whose last reply took longer than the limit, but would have met Flower's ``timeout``."""
        return {node for node in nodes if self.limit < self._seconds[node][-1] <= timeout}

    def sits_out(self, node: int) -> bool:
        """Whether the next round cannot afford a slow node. One that was slow only once is asked in any case."""
        seconds = min(self._seconds[node])
        return seconds > self.limit and _MARGIN * seconds > self.limit + self.savings

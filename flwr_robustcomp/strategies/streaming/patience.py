"""How long a round waits for its last nodes, once most have replied."""

from __future__ import annotations

import math

__all__ = ["Patience"]

_LEAST = 60.0
"""Seconds that a round waits in any case: within them the SuperLink notices that a SuperNode is gone."""


class Patience:
    """Ends the wait for stragglers at a multiple of the time that most nodes took.

    While fewer than half of the nodes lie, an honest node is among the first half. So liars can neither hold up a round for
    longer, nor end it before a node that takes less than ``factor`` times as long as the fastest honest one.

    Parameters
    ----------
    factor : float or None
        As `Arrivals.straggler_factor`.
    begun : float
        When the first message was sent, by `time.monotonic`.

    Attributes
    ----------
    end : float
        When the wait ends, by the same clock; infinite until most nodes have replied.
    """

    def __init__(self, factor: float | None, begun: float) -> None:
        self._factor = factor
        self._begun = begun
        self._asked = self._replied = 0
        self.end = math.inf

    def ask(self, nodes: int) -> None:
        """Count messages that were sent."""
        self._asked += nodes

    def hear(self, now: float) -> None:
        """Count a reply that came now."""
        self._replied += 1
        if self._factor is not None and self.has_most and self.end == math.inf:
            self.end = self._begun + max(_LEAST, self._factor * (now - self._begun))

    @property
    def has_most(self) -> bool:
        """Whether more than half of the messages have a reply."""
        return 2 * self._replied > self._asked

    def __str__(self) -> str:
        return f"{self.end - self._begun:.0f} s, {self._factor:g} times what most nodes took and {_LEAST:g} s at least"

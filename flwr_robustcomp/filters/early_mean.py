"""`EarlyMean`, an average over a run."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["EarlyMean"]


class EarlyMean(NamedTuple):
    """A running mean in which the n-th value has the weight 1 / n.

    The nodes' differences show best in the first rounds. Near the optimum, noise makes even IID updates differ.
    """

    value: float = 0.0
    weight: float = 0.0
    rounds: float = 0.0

    def after(self, value: float) -> EarlyMean:
        """Return the mean with one more value."""
        rounds = self.rounds + 1
        weight = self.weight + 1 / rounds
        return EarlyMean(self.value + (value - self.value) / rounds / weight, weight, rounds)

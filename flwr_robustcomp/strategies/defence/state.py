"""Values that several stages keep between rounds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

__all__ = ["EarlyMean", "ids_from_bytes", "ids_to_bytes"]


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


def ids_to_bytes(nodes: Iterable[int]) -> npt.NDArray[np.uint8]:
    """Return m node ids as a checkpoint stores them, shape (m, 8)."""
    return np.array([*nodes], "<u8")[:, None].view(np.uint8)


def ids_from_bytes(stored: npt.NDArray[np.uint8]) -> list[int]:
    """Return the node ids that `ids_to_bytes` stored."""
    return [int(node) for node in stored.astype(np.uint8).view("<u8").ravel()]

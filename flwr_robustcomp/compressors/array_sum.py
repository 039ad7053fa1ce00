"""`ArraySum`, one array of a sum of compressed updates. A model's sum is a list of these."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from flwr_robustcomp.compressors.arraywise.folding import Folding
from flwr_robustcomp.compressors.coding.masks import Floats, Integers

__all__ = ["ArraySum"]


class ArraySum:
    """The sum in the array at an index. It is held in the coordinates of a folding, until it is taken.

    ``compute`` returns these coordinates as a new vector. It runs only when they are needed and not held, so ``folded`` may
    pass a result that is at hand.
    """

    def __init__(self, folding: Folding, array: int, compute: Callable[[], Floats], folded: Floats | None = None) -> None:
        self._folding = folding
        self._array = array
        self._compute = compute
        self._folded = folded

    @property
    def folded(self) -> Floats:
        """The coordinates, which must not be written to. Their norm is that of the entries."""
        if self._folded is None:
            self._folded = self._compute()
        return self._folded

    def at(self, places: Integers) -> Floats:
        """Return the entries at some ascending places."""
        sources, factors = self._folding.sources(self._array, places)
        return self.folded[sources] * factors

    def take(self) -> Floats:
        """Return the entries as a new flat vector. If the array is not folded, that takes the place of what was held."""
        folded = self.folded
        if self._array not in self._folding.arrays:
            self._folded = None
            return folded
        entries = np.zeros(math.prod(self._folding.shapes[self._array]), folded.dtype)
        self._folding.add_unfolded_array(entries, folded, self._array)
        return entries

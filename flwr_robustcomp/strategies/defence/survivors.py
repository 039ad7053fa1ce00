"""`Survivors`: a round's updates on their way through the stages, and what is left of them in the end."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from flwr_robustcomp.compressors.by_array import Clipping
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.rules.base import surviving_shares
from flwr_robustcomp.strategies.core.budget import Budget
from flwr_robustcomp.strategies.core.filtering import WeightedUpdates
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.core.sketch import Runs
from flwr_robustcomp.strategies.trusted_root import AskedRoot

__all__ = ["Cause", "Survivors"]


@dataclass(frozen=True)
class Cause:
    """The stage that dropped or clipped an update; for a stage that works by array, the one that it acted on most."""

    stage: str
    array: str | None = None


@dataclass(frozen=True)
class Survivors:
    """The input and the output of every stage.

    Attributes
    ----------
    round_, updates
        The m updates that no screen has dropped, and their norms and weights.
    budget : Budget
        What the screens have left of it.
    causes : mapping of int to Cause
        By node id.
    runs : list or None
        The sketch that inner products come from, if any.
    root, vectors
        The server's own update, if any, and the updates as the filters saw them.
    rows : numpy.ndarray, shape (k, m), or None
        The combinations of the updates that the filters left.
    weakened : str or None
        The trims that had to be reduced, in words.
    array_factors : numpy.ndarray, shape (m, arrays), or None
        What each array of each update is multiplied by.
    coordinate_clipping : Clipping or None
        How the sum clips each coordinate.
    """

    round_: Round
    updates: WeightedUpdates
    budget: Budget
    causes: Mapping[int, Cause] = field(default_factory=dict)
    runs: Sequence[Runs | None] | None = None
    root: AskedRoot | None = None
    vectors: Vectors | None = None
    rows: Matrix | None = None
    weakened: str | None = None
    array_factors: Matrix | None = None
    coordinate_clipping: Clipping | None = None

    def without(self, nodes: list[int], stage: str) -> Survivors:
        """Drop updates in a screen, and charge them to the budget."""
        return replace(
            self,
            round_=self.round_.without(nodes),
            updates=self.updates.without(nodes),
            budget=self.budget.charged(len(nodes)),
            causes={**self.causes, **dict.fromkeys(nodes, Cause(stage))},
        )

    @functools.cached_property
    def combinations(self) -> Matrix:
        """What the rule combines, shape (k, m): the filters' rows, or with weights their one weighted mean."""
        return self._rows if self.updates.weights is None else self.updates.weights.average(self._rows)[0]

    @functools.cached_property
    def shares(self) -> Matrix:
        """How much of each update the filters left, shape (m,): 0 if they dropped it."""
        weights = self.updates.weights
        return surviving_shares(self._rows, np.ones(len(self._rows))) if weights is None else weights.average(self._rows)[1]

    @property
    def _rows(self) -> Matrix:
        return np.eye(len(self.round_)) if self.rows is None else self.rows

    @functools.cached_property
    def weights(self) -> Matrix:
        """Of the updates in the mean, shape (m,)."""
        return np.asarray(self.combinations.mean(axis=0))

    def by_node(self, values: Matrix | None) -> dict[int, float]:
        """Return m values by node id."""
        return {} if values is None else dict(zip(self.round_.nodes, values.tolist(), strict=True))

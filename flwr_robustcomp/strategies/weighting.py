"""The weights of a round's updates, and the lengths by which the screen and the filters judge them."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.length import length_limit
from flwr_robustcomp.filters.weights import Weights, explained_lengths, relative_sizes
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.replies.update import Update
from flwr_robustcomp.strategies.round import Round

__all__ = ["LONGEST", "WeightedUpdates", "Weighting", "federation_sizes"]

Weighting = Literal["equal", "examples"]
"""Whether the example counts that clients report are believed."""

LONGEST = 2.0**480
"""The largest norm that filters see: sums of products of longer vectors overflow."""


def federation_sizes(connected: Iterable[int], roster: Roster, believed: Sequence[Update] = ()) -> dict[int, float]:
    """Return each node's declared size, or else the count in its ``believed`` update, or else the mean of those counts."""
    reported = {update.node_id: update.weight for update in believed}
    typical = sum(reported.values()) / max(1, len(reported))
    return {node: roster.weight(node, reported.get(node, typical)) for node in sorted({*connected, *reported})}


@dataclass(frozen=True)
class WeightedUpdates:
    """The norms and weights of m updates.

    Attributes
    ----------
    nodes : list of int
        Their senders.
    norms, scales : numpy.ndarray, shape (m,), float64
        Their l2 norms, and the factor of each that its node's size explains.
    weights : Weights or None
        None if all weigh the same and none is trusted.
    """

    nodes: list[int]
    norms: Matrix
    scales: Matrix
    weights: Weights | None

    @classmethod
    def of(cls, round_: Round, roster: Roster, federation: Mapping[int, float], trim: int, *, rescale: bool) -> WeightedUpdates:
        """Weigh a round, given `federation_sizes`.

        A trim of t among m updates stands for t/m of the federation's weight, not of the round's: in a sample, or while a
        large node is late, one Byzantine node can hold most of the round.
        """
        norms, sizes = np.array(round_.norms()), np.array([federation[node] for node in round_.nodes], float)
        trusted = np.array([roster[node].trusted for node in round_.nodes])
        if (sizes == sizes[0]).all() and not trusted.any():
            return cls(round_.nodes, norms, np.ones_like(norms), None)
        scales = explained_lengths(np.minimum(norms, LONGEST), sizes) if rescale else np.ones_like(norms)
        shares = np.maximum(sizes / sizes.sum(), np.finfo(float).tiny)
        budget = trim / len(round_) * sum(federation.values()) / float(sizes.sum())
        return cls(round_.nodes, norms, scales, Weights(shares, trusted, budget))

    @property
    def lengths(self) -> Matrix:
        """The norms as if every node had the median size, shape (m,)."""
        with np.errstate(over="ignore"):
            return np.minimum(self.norms / self.scales, np.finfo(float).max)

    def overlong(self, trim: int, factor: float | None) -> list[int]:
        """Return the nodes that the length screen stops; without a ``factor``, only those that would overflow."""
        lengths = self.lengths
        limit = np.inf if factor is None else length_limit(lengths, trim, factor)
        stopped = lengths > limit
        if self.weights is not None:
            stopped &= ~self.weights.trusted
            if not self.weights.may_drop(np.flatnonzero(stopped).tolist()):
                # More than can be Byzantine, so the fit may be too flat: spare what linear growth in size would explain.
                stopped &= lengths / np.maximum(1.0, relative_sizes(self.weights.shares) / self.scales) > limit
        return [self.nodes[i] for i in np.flatnonzero(stopped | (np.maximum(self.norms, lengths) > LONGEST))]

    def without(self, nodes: Container[int]) -> WeightedUpdates:
        """Return the other updates; the weight of these is charged to the budget."""
        kept = np.flatnonzero([node not in nodes for node in self.nodes])
        weights = self.weights and self.weights.subset(kept)
        return WeightedUpdates([self.nodes[i] for i in kept], self.norms[kept], self.scales[kept], weights)

    def rescaled(self, vectors: Vectors) -> Vectors:
        """Return the updates as filters see them."""
        return vectors if self.weights is None else vectors.scaled(1 / self.scales)

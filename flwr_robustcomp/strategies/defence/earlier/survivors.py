"""`EarlierSurvivors`, which adds the results of the stages of releases 0.3.0 to 0.5.0 to `Survivors`."""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple, cast

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.filters import Matrix, Vectors
from flwr_robustcomp.filters.weights import capped
from flwr_robustcomp.strategies.defence.survivors import REPORTED, Cause, Survivors

__all__ = ["ClippedLengths", "EarlierSurvivors", "Grant", "Learnt", "extended"]

_MOST_STRETCH = 10.0
"""The largest factor by which updates are scaled up to make up for clipping. More would amplify rounding errors."""


@dataclass(frozen=True)
class ClippedLengths:
    """The result of clipping the norms of m updates (`LengthClipping`).

    ``counted`` are the updates' scale factors in the final sum; ``judged`` are those applied before later stages inspect them.

    An update's influence is its weight times its norm. The joint influence of any ``trim`` updates is capped. The total
    influence is then multiplied by ``stretch``, but not beyond the norm ``radius``.
    """

    counted: Matrix
    judged: Matrix
    trim: int
    radius: float
    stretch: float

    def coefficients(self, survivors: Survivors, filtered: Matrix) -> Matrix:
        """Return the coefficients of the clipped mean, shape (1, m), given those that the filters left."""
        weights = filtered.mean(axis=0) * self.counted
        kept = np.flatnonzero(weights * survivors.updates.norms)
        pulls = (weights * survivors.updates.norms)[kept]
        if (trim := min(self.trim, (kept.size - 1) // 2)) > 0:
            bounded = capped(pulls, trim, (survivors.updates.believed | survivors.spared)[kept])
            total = max(pulls.sum(), min(self.stretch * pulls.sum(), self.radius))
            weights[kept] *= bounded / pulls * min(total / bounded.sum(), _MOST_STRETCH)
        return np.asarray(weights[None, :])


class Grant(NamedTuple):
    """How much of one node's update counts."""

    factor: float  # on its weight
    length: float  # on its norm
    curbed: bool  # whether `LengthClipping` applies too


@dataclass(frozen=True)
class Learnt:
    """The result of `LearntWeights` for a round: each node's grant, the next ``buffers``, and ``warnings`` by topic."""

    grants: Mapping[int, Grant]
    buffers: Mapping[str, Tensor] | None = None
    warnings: Mapping[str, str] = field(default_factory=dict)
    brake: float = 1.0  # a factor on the whole step
    agreement: Mapping[int, float] = field(default_factory=dict)  # for the findings: the mean cosine with the nodes that count

    def sizes(self, survivors: EarlierSurvivors) -> Matrix:
        """Return the weights of the remaining updates before clipping, shape (m,), on the scale of their example counts."""
        factors = [self.grants[node].factor for node in survivors.round_.nodes]
        return np.asarray(survivors.updates.sizes * factors * (survivors.shares > 0))

    def coefficients(self, survivors: EarlierSurvivors) -> Matrix:
        """Return the coefficient of each remaining update in the step, shape (m,)."""
        _, lengths, curbed = np.array([self.grants[node] for node in survivors.round_.nodes]).T
        if survivors.lengths is not None:
            lengths = np.where(curbed, np.minimum(lengths, survivors.lengths.counted), lengths)
        sizes = self.sizes(survivors)
        return np.asarray(self.brake * sizes / (sizes.sum() or 1.0) * np.minimum(lengths, survivors.shares))


@dataclass(frozen=True, kw_only=True)
class EarlierSurvivors(Survivors):
    """The survivors behind an earlier release's stage. Those stages set the coefficients of the mean themselves."""

    lengths: ClippedLengths | None = None
    learnt: Learnt | None = None
    shortest: float = 1.0  # the smallest `shrinkage`

    def without(self, nodes: Collection[int], stage: str) -> Survivors:
        """Drop the updates of ``nodes``, with their clipped lengths."""
        rest = super().without(nodes, stage)
        if self.lengths is None:
            return rest
        kept = np.flatnonzero([node not in nodes for node in self.round_.nodes])
        lengths = replace(self.lengths, counted=self.lengths.counted[kept], judged=self.lengths.judged[kept])
        return extended(rest, lengths=lengths)

    @property
    def length_factors(self) -> Matrix:
        """Each update's overall scale factor as later stages judge it, shape (m,)."""
        if self.lengths is None:
            return super().length_factors
        return super().length_factors * self.lengths.judged

    @property
    def _filtered_rows(self) -> Matrix:
        weights = self.updates.weights
        return self._rows if weights is None else weights.average(self._rows)[0]

    @functools.cached_property
    def _before_factors(self) -> Matrix:
        if self.learnt is not None:
            return self.learnt.coefficients(self)[None, :]
        if self.lengths is not None:
            return self.lengths.coefficients(self, self._filtered_rows)
        return self._filtered_rows

    @property
    def length_shares(self) -> Matrix:
        """The fraction of each update that ``lengths`` and ``learnt`` have left, shape (m,)."""
        before = self._filtered_rows.mean(axis=0)
        after = self._before_factors.mean(axis=0)
        return np.asarray(np.divide(after, before, out=np.ones_like(before), where=after < before))

    @property
    def kept_shares(self) -> Matrix:
        """The fraction of each whole update that the stages behind the filters have left, shape (m,)."""
        return self.length_shares * self.stage_shares

    @property
    def is_weighted_mean(self) -> bool:
        """Whether weights or norm clipping have merged the filters' combinations into one."""
        return self.lengths is not None or super().is_weighted_mean

    @property
    def reported_causes(self) -> dict[int, Cause]:
        """The stage to name for each whole update that was dropped or shortened hard, by node id."""
        shortened = [self.round_.nodes[i] for i in np.flatnonzero(self.length_shares < REPORTED)]
        if self.learnt is None:
            return {**self.causes, **dict.fromkeys(shortened, Cause("length-clipping"))}
        stage = "learnt-weights" if self.learnt.brake < 1 else "length-clipping"
        return {**dict.fromkeys(shortened, Cause(stage)), **self.causes}

    def shrinkage(self, total: Tensor, trim: int) -> float:
        """Return the factor, from ``shortest`` to 1, that shrinks the coordinate-clipped mean to the plain mean's norm.

        Clipping can lengthen the mean: Adam moves most weights by about its full learning rate, so zeroing the minority's
        opposite moves adds about a tenth. BatchNorm's statistics then lag behind the weights.

        Attackers could shrink the step by cancelling the plain mean. To limit that, its norm is computed from each update's
        inner product with the rest, and the ``trim`` lowest of these are raised to the next lowest.
        """
        if self.shortest >= 1:
            return 1.0
        length = vector_norm(total, 2)
        kept = np.flatnonzero(self.weights)
        weights = (self.weights * self.updates.scales)[kept]
        vectors = cast("Vectors", self.filtered.vectors).subset(kept)
        agreements = vectors.cross_products(weights)
        lifts = np.maximum(np.sort(agreements)[trim] - agreements, 0)
        plain = math.sqrt(max(0.0, float(weights @ (agreements + weights * vectors.squares + 2 * lifts))))
        if plain < length:
            return max(plain / length, self.shortest)
        return 1.0


def extended(survivors: Survivors, **changes: Any) -> EarlierSurvivors:
    """Return the survivors as `EarlierSurvivors`, with ``changes`` to their fields."""
    values = {field.name: getattr(survivors, field.name) for field in fields(survivors)}
    return EarlierSurvivors(**values | changes)

"""`Extrapolation`, the stage that restores FedAvg's pace where nodes of very unequal sizes are sampled."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.earlier.survivors import ClippedLengths, extended
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.summation import clipped_sum, with_momentum
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["Extrapolation"]

_POOL = 256
"""How many of the latest replies stand for the federation. The pool always holds at least one whole round."""

_LEAST_SPREAD = 1.4
"""Sizes count as skewed from this `_spread` on, which log-normal sizes reach at a sigma of 0.5."""

_LEAST_LENGTH = 1.2
"""Norms count as growing with the sizes if their example-weighted mean is at least this multiple of their median."""

_RESTART = -0.2
"""The velocity is halved if its cosine with the round's mean falls below this, which is a sign of overshooting."""

_LARGEST = 2.0**64
"""Pooled sizes and relative norms are clamped to this, which keeps their products finite."""


@dataclass(frozen=True)
class Extrapolation(Stage):
    """Add momentum to the defended step, to make up for the large nodes that a sample is too small to vouch for.

    With heavy-tailed sizes, FedAvg owes most of its progress to the few rounds that draw a very large node. Such a node looks
    like an attacker, and cannot be given its weight. So this stage takes the direction from the majority, and the length from
    the latest replies, pooled over rounds. It acts only if their sizes are skewed and larger nodes send longer updates.

    A sample often holds more than its share of attackers. So sizes are first capped by the pool, at most at its upper quartile,
    and updates are clipped to the round's median norm. Their mean then gets Nesterov momentum of 1 - 1 / gain, which lengthens
    only the directions that last from round to round. A larger step size would overshoot in the steep ones. The more the mean
    points along the velocity, the more of it is added to that, up to ``boost`` times.

    The gain aims at the pool's example-weighted mean norm. Attackers can inflate that, so it is at most ``largest_gain``, and
    at most the `_spread` of the pooled sizes to the power ``exponent``. The step stays within the length screen's limit.

    It acts in rounds that ask only some of the nodes, unless the step has momentum or lag of its own.
    """

    exponent: float = 4.0
    largest_gain: float = 10.0
    boost: float = 4.0

    name: ClassVar[str] = "extrapolation"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Lengthen the step. The state holds the pooled replies, and the velocity while the stage acts."""
        updates, round_ = survivors.updates, survivors.round_
        velocity, state = state.get("velocity"), {"pool": state["pool"]}
        clipped = extended(survivors).lengths
        if not (_may_act(survivors.context) and clipped and survivors.expected(self.trim)) or updates.believed.all():
            return survivors, state
        norms = np.maximum(updates.norms, [round_.full_norms.get(node, 0.0) for node in updates.nodes])
        if not (median := statistics.median_low(norms.tolist())):
            return survivors, state
        # Norms relative to their round's median stay comparable while training slows down. A dropped update has no length.
        relative = np.minimum(norms, _LARGEST * median) / median * (survivors.weights > 0)
        replies = np.stack([np.clip([update.weight for update in round_.updates], 1, _LARGEST), relative], axis=1)
        state = {"pool": np.concatenate([state["pool"], replies])[-max(_POOL, len(replies)) :]}  # (replies, 2)
        sizes, lengths = state["pool"].T
        spread, length = _spread(sizes), float(sizes @ lengths / (sizes @ (lengths > 0) or 1))
        if spread < _LEAST_SPREAD or length < _LEAST_LENGTH:
            return survivors, state
        survivors = _capped(survivors, spread * float(np.median(sizes)), median)
        mean = clipped_sum(survivors).total.numpy()
        if not 0 < (norm := array_norm(mean)) < survivors.limit:
            return survivors, state
        wanted = length * min(median / norm, length)  # updates that merely cancel are no reason for a long step
        gain = max(1.0, min(wanted, spread**self.exponent, self.largest_gain))
        velocity = self._accelerated(velocity if np.shape(velocity) == mean.shape else np.zeros_like(mean), mean, gain)
        velocity *= min(1.0, (survivors.limit - norm) / (array_norm(velocity) or 1.0))
        return with_momentum(survivors, velocity * (mean != 0)), state | {"velocity": velocity}  # frozen weights stay

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return no bound where the stage may act. That of the length screen remains."""
        return np.inf if _may_act(context) else bound

    def _accelerated(self, velocity: Floats, mean: Floats, gain: float) -> Floats:
        """Return the next velocity, which is what this round adds to its ``mean``."""
        cosine = float(np.sum(velocity / (array_norm(velocity) or 1.0) * mean, dtype=np.float64)) / array_norm(mean)
        push = min(gain, 1 + (self.boost - 1) * max(0.0, cosine))
        return (1 - 1 / gain) * (velocity * (0.5 if cosine < _RESTART else 1.0) + push * mean)

    def load(self, records: RecordDict) -> Any:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records) or {"pool": np.zeros((0, 2))}
        finite = np.where(np.isfinite(velocity := state.get("velocity", np.zeros(0))), 0, np.nan)
        self.checked(state | {"velocity": finite}, pool=(np.size(state.get("pool", ())) // 2, 2), velocity=(velocity.size,))
        valid = (state["pool"] >= (1, 0)) & (state["pool"] <= _LARGEST)
        require(bool(valid.all()), f"state of {self.name!r}", state["pool"][~valid][:1].tolist(), "reported sizes and norms")
        return state


def _may_act(context: RunContext) -> bool:
    return context.sampled and context.plain_steps and context.caps_sizes and context.screened


def _capped(survivors: Survivors, size: float, norm: float) -> Survivors:
    """Limit each self-reported size to ``size``, and clip those nodes' updates to ``norm``."""
    updates, lengths = survivors.updates, cast("ClippedLengths", extended(survivors).lengths)
    sizes = np.where(updates.believed, updates.sizes, np.minimum(updates.sizes, size))
    weights = updates.weights and replace(updates.weights, shares=sizes / sizes.sum())
    counted = np.where(updates.believed, lengths.counted, np.minimum(lengths.counted, shortening(updates.norms, norm)))
    updates = replace(updates, sizes=sizes, weights=weights)
    return extended(survivors, updates=updates, lengths=replace(lengths, counted=counted))


def _spread(sizes: Matrix) -> float:
    """Return the smaller ratio between the median and a quartile. Feigning it takes a quarter of the sizes on each side."""
    ordered, quarter = np.sort(sizes), sizes.size // 4
    median = np.median(ordered)
    return float(min(median / ordered[quarter], ordered[-1 - quarter] / median))

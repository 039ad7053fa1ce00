"""`Extrapolation`, the stage that restores FedAvg's pace where nodes of very unequal sizes are sampled."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace
from typing import Any, ClassVar, cast

import numpy as np
from flwr.app import RecordDict

from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.strategies.defence.clipping import clipped_sum
from flwr_robustcomp.strategies.defence.stage import Stage
from flwr_robustcomp.strategies.defence.survivors import ClippedLengths, Survivors

__all__ = ["Extrapolation"]

_POOL = 256
"""How many of the latest replies stand for the federation. The pool always holds at least one whole round."""

_LEAST_SPREAD = 1.4
"""Sizes count as skewed from this `_spread` on, which log-normal sizes reach at a sigma of 0.5."""

_LEAST_LENGTH = 1.2
"""Norms count as growing with the sizes if their example-weighted mean is at least this multiple of their median."""

_FIRST_GAIN = 3.0
"""The largest gain allowed starts here, so that a higher one must first prove stable."""

_LARGEST = 2.0**64
"""Pooled sizes and relative norms are clamped to this, which keeps their products finite."""

_SKETCH = 4093
"""The number of entries in the sketch of a step. It is prime, so that it does not align with the rows of an array."""


@dataclass(frozen=True)
class Extrapolation(Stage):
    """Lengthen the defended step to make up for the large nodes that a sample is too small to vouch for.

    With heavy-tailed sizes, FedAvg owes most of its progress to the few rounds that draw a very large node. Such a node looks
    like an attacker, and cannot be given its weight. So this stage takes the direction from the majority, and the length from
    the latest replies, pooled over rounds. It acts only if their sizes are skewed and larger nodes send longer updates.

    A sample often holds more than its share of attackers. So sizes are first capped by the pool, at most at its upper quartile,
    and updates are clipped to the round's median norm. Their mean is then multiplied by a gain, which changes no node's share.
    The gain aims at the pool's example-weighted mean norm. Attackers can inflate that, so it has three further limits:

    - It is at most the `_spread` of the pooled sizes to the power ``exponent``.
    - After a step that overshoots, the updates agree with each other but not with that step. So each round multiplies the
      largest gain allowed by exp(c - a + ``tolerance``), where c is the cosine of consecutive steps, and a is the mean's norm
      over the mean norm. The cosine alone would not do: it is about -0.2 both under sampling noise and in a diverging network.
    - The step stays within the length screen's limit. Without that screen the stage does nothing.

    The strategy sets ``sampled`` in rounds that ask only some of the nodes. Other rounds pass unchanged.
    """

    exponent: float = 4.0
    tolerance: float = 0.7
    sampled: bool = False

    name: ClassVar[str] = "extrapolation"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Scale the step. The state holds the pooled replies, a sketch of the last step, and the largest gain allowed."""
        updates, round_ = survivors.updates, survivors.round_
        if not (self.sampled and survivors.lengths and survivors.expected(self.trim)) or updates.believed.all():
            return survivors, state
        norms = np.maximum(updates.norms, [round_.full_norms.get(node, 0.0) for node in updates.nodes])
        if not (median := statistics.median_low(norms.tolist())):
            return survivors, state
        # Norms relative to their round's median stay comparable while training slows down. A dropped update has no length.
        relative = np.minimum(norms, _LARGEST * median) / median * (survivors.weights > 0)
        replies = np.stack([np.clip([update.weight for update in round_.updates], 1, _LARGEST), relative], axis=1)
        state = state | {"pool": np.concatenate([state["pool"], replies])[-max(_POOL, len(replies)) :]}  # (replies, 2)
        sizes, lengths = state["pool"].T
        spread, length = _spread(sizes), float(sizes @ lengths / (sizes @ (lengths > 0) or 1))
        if spread < _LEAST_SPREAD or length < _LEAST_LENGTH:
            return survivors, state
        survivors = _capped(survivors, spread * float(np.median(sizes)), median)
        step = clipped_sum(survivors).total.numpy()
        if not 0 < (norm := array_norm(step)) < math.inf:
            return survivors, state
        direction, agreement = _direction(step), norm / float(survivors.weights @ updates.norms)
        allowed = float(state["allowed"]) * math.exp(direction @ state["direction"] + self.tolerance - agreement)
        allowed = max(1.0, min(allowed, spread**self.exponent, survivors.limit / norm))
        wanted = length * min(median / norm, length)  # updates that merely cancel are no reason for a long step
        state |= {"direction": direction, "allowed": np.array(allowed)}
        return _lengthened(survivors, max(1.0, min(wanted, allowed))), state

    def load(self, records: RecordDict) -> Any:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records) or {
            "pool": np.zeros((0, 2)),
            "direction": np.zeros(_SKETCH),
            "allowed": np.array(_FIRST_GAIN),
        }
        unsigned = state | {"direction": 1 - abs(state.get("direction", np.zeros(0)))}
        self.checked(unsigned, pool=(np.size(state.get("pool", ())) // 2, 2), direction=(_SKETCH,), allowed=())
        valid = (state["pool"] >= (1, 0)) & (state["pool"] <= _LARGEST)
        require(bool(valid.all()), f"state of {self.name!r}", state["pool"][~valid][:1].tolist(), "reported sizes and norms")
        return state


def _lengthened(survivors: Survivors, gain: float) -> Survivors:
    """Multiply every update's coefficient by ``gain``. The clipped sum is linear in them, and so is not computed again."""
    lengths, summed = cast("ClippedLengths", survivors.lengths), clipped_sum(survivors)
    survivors = replace(survivors, lengths=replace(lengths, counted=gain * lengths.counted, radius=gain * lengths.radius))
    terms = summed.terms and replace(summed.terms, weights=gain * summed.terms.weights)
    survivors.summed.append(replace(summed, total=gain * summed.total, terms=terms))
    return survivors


def _capped(survivors: Survivors, size: float, norm: float) -> Survivors:
    """Limit each self-reported size to ``size``, and clip those nodes' updates to ``norm``."""
    updates, lengths = survivors.updates, cast("ClippedLengths", survivors.lengths)
    sizes = np.where(updates.believed, updates.sizes, np.minimum(updates.sizes, size))
    weights = updates.weights and replace(updates.weights, shares=sizes / sizes.sum())
    counted = np.where(updates.believed, lengths.counted, np.minimum(lengths.counted, shortening(updates.norms, norm)))
    return replace(survivors, updates=replace(updates, sizes=sizes, weights=weights), lengths=replace(lengths, counted=counted))


def _spread(sizes: Matrix) -> float:
    """Return the smaller ratio between the median and a quartile. Feigning it takes a quarter of the sizes on each side."""
    ordered, quarter = np.sort(sizes), sizes.size // 4
    median = np.median(ordered)
    return float(min(median / ordered[quarter], ordered[-1 - quarter] / median))


def _direction(step: Matrix) -> Matrix:
    """Return a unit vector whose inner products estimate the cosines between steps: the step, folded to `_SKETCH` entries."""
    whole = step.size - step.size % _SKETCH
    folded = step[:whole].reshape(-1, _SKETCH).sum(axis=0, dtype=np.float64)
    folded[: step.size - whole] += step[whole:]
    return np.asarray(folded / (array_norm(folded) or 1.0))

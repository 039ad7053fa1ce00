"""A round's packed updates at unit length, for the stages that compare their directions."""

from __future__ import annotations

import math

import numpy as np

from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["unit_updates"]


def unit_updates(survivors: Survivors) -> tuple[list[int], PackedUpdates]:
    """Return the nodes whose updates have a direction, and these updates as clipped so far, scaled to unit length."""
    round_ = survivors.round_
    factors = survivors.factors / np.sqrt(round_.folding.gains)  # or the noise of folded arrays would outweigh the others
    norms = np.hypot.reduce(round_.array_norms() * factors, axis=1)
    shortest = math.sqrt(np.finfo(f"f{round_.layout.working_dtype.itemsize}").tiny)
    compared = (norms > shortest) & (survivors.shares > 0)
    if survivors.updates.weights is not None:
        compared &= ~survivors.updates.weights.trusted  # these are often unusual, and would hide an attacker
    rows = np.flatnonzero(compared)
    updates = [round_.updates[i] for i in rows.tolist()]
    payloads = [update.payloads for update in updates]
    packed = PackedUpdates(round_.layout, round_.spans, payloads, factors[rows] / norms[rows, None])
    return [update.node_id for update in updates], packed

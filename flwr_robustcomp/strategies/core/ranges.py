"""Keeps arrays non-negative where the nodes do: rounding, a server optimiser or an attacker could take them below zero."""

from __future__ import annotations

import numpy as np
import torch
from flwr.app import ArrayRecord

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.estimates import ESTIMATE
from flwr_robustcomp.packing.spared import is_non_negative
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["keep_in_range"]


def keep_in_range(arrays: ArrayRecord, round_: Round, trim: int) -> None:
    """Repair the next model in place.

    An array counts if it was non-negative, and all but ``trim`` of the nodes that move it sent it exactly and keep it so. An
    entry that the step took to zero or below gets the median of these nodes' values, or stays if that is larger. So no step
    grows.

    The repair is off under client-side privacy clipping, with per-node models, and behind `Decompressed`.
    """
    updates = [update for update in round_.updates if ESTIMATE not in update.message.content]  # the others send differences
    for number, slot in enumerate(round_.layout.compressed):
        span, within = (0, number) if round_.spans[0].name is None else (number, 0)
        compressor = round_.spans[span].compressor
        if not isinstance(compressor, Arraywise) or not is_non_negative(before := as_numpy(round_.model[slot.name]).ravel()):
            continue
        after = as_numpy(wire.view_dense(arrays[slot.name])).ravel()
        if not (fallen := np.flatnonzero((after <= 0) & (after < before))).size:
            continue
        exact = [compressor.exact_entries(u.payloads[span], within) for u in updates if slot.name not in u.exact]
        voters = len(round_) - sum(x is not None and not x.any() for x in exact)
        with np.errstate(over="ignore"):
            values = [before[fallen] - x[fallen] for x in exact if x is not None and x.any() and (x <= before).all()]
        if len(values) >= voters - trim and 2 * len(values) > voters:
            repaired = after.copy()
            repaired[fallen] = np.minimum(np.sort(values, axis=0)[(len(values) - 1) // 2], before[fallen])
            arrays[slot.name] = wire.to_array(torch.from_numpy(repaired).reshape(slot.shape).to(slot.dtype))

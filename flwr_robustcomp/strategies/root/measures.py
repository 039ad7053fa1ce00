"""The norms and cosines of a round's packed updates that the root's stage needs, in time linear in their number."""

from __future__ import annotations

import math

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors.implicit_gram import rough_dots
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.defence.survivors import Survivors

__all__ = ["alignments", "chance_cosine", "cosines_with"]

_SHORTEST = 1e-18
"""The square of a smaller norm underflows in float32."""


def chance_cosine(round_: Round) -> float:
    """Return the standard deviation of the cosine of unrelated updates."""
    return 1 / math.sqrt(round_.folding.dimension)


def cosines_with(survivors: Survivors, direction: Tensor) -> Matrix:
    """Return the cosines of the packed updates with a unit vector, shape (m,)."""
    norms = survivors.updates.norms
    spans = survivors.round_.by_span()
    products = sum(rough_dots(span.compressor, payloads, direction[span.start : span.stop]) for span, payloads in spans)
    cosines = np.nan_to_num(products / np.where(norms > 0, norms, 1))
    return np.asarray(np.clip(cosines, -1, 1))


def alignments(survivors: Survivors) -> Matrix:
    """Return each update's cosine with the sum of the others' directions, or 0 if that is negative; shape (m,)."""
    norms = survivors.updates.norms
    moving = norms > _SHORTEST
    to_unit_length = np.divide(1, norms, out=np.zeros_like(norms), where=moving)
    total = survivors.round_.sum(to_unit_length.tolist())
    length = vector_norm(total, 2)
    if not 0 < length < math.inf:
        return np.zeros_like(norms)
    with_total = length * cosines_with(survivors, total.div_(length))
    of_others = np.sqrt(np.maximum(length**2 - 2 * with_total + 1, 1))  # at least 1: updates that cancel have no direction
    return np.asarray(np.clip((with_total - 1) / of_others, 0, 1))

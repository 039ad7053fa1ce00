"""The scores and weights of AlignIns (Xu, Zhang and Hu 2025)."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import torch
from torch import Tensor

_ROUNDING = 1e-12
"""Equal scores, and a pair of scores, lie exactly one deviation from their median. Rounding must not decide on them."""


def model_cosines(updates: Tensor, model: Tensor) -> list[float]:
    """Return the cosine of each row of ``updates``, (m, d), with ``model``, (d,); 0 if either is zero. This is TDA."""
    direction = _unit(model)
    return [float(_unit(update) @ direction) for update in updates]


def _unit(vector: Tensor) -> Tensor:
    peak = vector.abs().max()
    if peak == 0:
        return vector.double()
    scaled = vector.double() / peak  # so that no square overflows
    return scaled.div_(torch.linalg.vector_norm(scaled))


def sign_agreements(updates: Tensor, ratio: float) -> list[float]:
    """Return the share of each row's ``ratio`` * d largest coordinates that have the majority's sign. This is MPSA.

    Compression leaves many equal magnitudes. Those tied for the last places count with their mean agreement.
    """
    d = updates.shape[1]
    k = max(1, int(ratio * d))
    majority = torch.zeros_like(updates[0])
    for update in updates:
        majority += update.sign()
    majority.sign_()
    shares = []
    for update in updates:
        agrees = update.sign() == majority
        magnitudes = update.abs()
        cutoff = magnitudes.kthvalue(d - k + 1).values
        above = agrees[magnitudes > cutoff]
        tied = agrees[magnitudes == cutoff]
        matches = above.sum() + (k - len(above)) * tied.double().mean()
        shares.append(float(matches) / k)
    return shares


def near_median(scores: Sequence[float], radius: float) -> list[bool]:
    """Return whether each score is within ``radius`` standard deviations of the median."""
    median = statistics.median(scores)
    limit = radius * statistics.pstdev(scores) + _ROUNDING
    return [abs(score - median) <= limit for score in scores]


def clipped_weights(norms: Sequence[float]) -> list[float]:
    """Return the weights that average updates of these norms, each clipped to the lower median norm."""
    bound = statistics.median_low(norms)
    shares = [bound / norm if norm > bound else 1.0 for norm in norms]
    return [share / len(norms) for share in shares]

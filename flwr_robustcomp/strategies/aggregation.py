"""Medians over accepted updates, and the projection of the paper's line 6; pure functions of tensors."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from flwr_robustcomp.buffers import keeps_non_finite
from flwr_robustcomp.compressors import vector_norm
from flwr_robustcomp.compressors.values import is_finite
from flwr_robustcomp.layout import Layout
from flwr_robustcomp.strategies.replies.common import common_to_most
from flwr_robustcomp.strategies.replies.update import Update

__all__ = [
    "agreed_ties",
    "finite_norm",
    "is_finite_model",
    "median_aside",
    "median_delta",
    "new_buffers",
    "project",
    "step_length",
    "weighted_mean",
]


def median_aside(updates: Sequence[Update], layout: Layout) -> dict[str, Tensor]:
    """Return the elementwise lower median of the arrays that travelled uncompressed.

    Parameters
    ----------
    updates : sequence of Update
        All that were accepted, and not what a filter kept: filters do not look at these arrays, and where one spends its budget
        on honest updates, liars can be the majority of the kept.
    layout : Layout
        Of the model.

    Notes
    -----
    A median keeps the dtype, is a value that some node sent, and lies within the range of the honest nodes' values while
    they are the majority; a mean of counters is none of these.
    """
    return {slot.name: _median([update.aside[slot.name] for update in updates]) for slot in layout.uncompressed}


def new_buffers(
    updates: Sequence[Update], layout: Layout, model: Mapping[str, Tensor], weights: Sequence[float] | None = None
) -> dict[str, Tensor]:
    """Return the new values of the uncompressed arrays, and of those that most nodes sent exactly.

    They are medians (`median_aside`), or with ``weights`` FedAvg's means. A node that did not send an array exactly counts as
    having left it unchanged, so Byzantine clients are a minority here whenever they are one of the round.
    """
    columns = {slot.name: [update.aside[slot.name] for update in updates] for slot in layout.uncompressed}
    for name, senders in Counter(name for update in updates for name in update.exact).items():
        if 2 * senders > len(updates):
            columns[name] = [update.exact.get(name, model[name]) for update in updates]
    return {name: _median(values) if weights is None else weighted_mean(values, weights) for name, values in columns.items()}


def agreed_ties(updates: Sequence[Update]) -> dict[str, str]:
    """Return the ties that most nodes report: for each tied array, the one that it copies."""
    return dict(common_to_most([update.tied.items() for update in updates]))


def _median(values: list[Tensor]) -> Tensor:
    dtype = values[0].dtype
    return torch.stack(values).to(_SORTABLE.get(dtype, dtype)).median(dim=0).values.to(dtype)


def weighted_mean(values: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return the weighted mean in the arrays' dtype; an entry on which all agree keeps its exact value."""
    first, total = values[0], sum(weights)
    mean, agreed = torch.zeros(first.shape, dtype=torch.float64), torch.ones(first.shape, dtype=torch.bool)
    for value, weight in zip(values, weights, strict=True):
        if weight:
            mean.add_(value.double(), alpha=weight / total)
            agreed &= value == first
    return torch.where(agreed, first, (mean if first.is_floating_point() else mean.round()).to(first.dtype))


def median_delta(updates: Sequence[Update]) -> float | None:
    """Return the lower median of the deltas that clients told, None if none did.

    Told, not checked: a minority can move it within the range of the others, and nothing is decided by it.
    """
    deltas = [update.delta for update in updates if update.delta is not None]
    return statistics.median_low(deltas) if deltas else None


def is_finite_model(model: Mapping[str, Tensor], before: Mapping[str, Tensor] | None = None) -> bool:
    """Whether no floating array of a model has NaN or infinity, other than where the model ``before`` it had the same."""
    before = before or {}
    return all(
        is_finite(tensor.reshape(-1))
        or (name in before and before[name].shape == tensor.shape and keeps_non_finite(tensor, before[name]))
        for name, tensor in model.items()
        if tensor.is_floating_point()
    )


def finite_norm(x: Tensor) -> float:
    """Return the l2 norm over the finite entries: a constant mask of -inf adds nothing to a model or to a step."""
    norm = vector_norm(x, 2)
    return norm if math.isfinite(norm) else vector_norm(x.nan_to_num(0.0, 0.0, 0.0), 2)


def step_length(before: Mapping[str, Tensor], after: Mapping[str, Tensor], layout: Layout) -> float:
    """Return the l2 distance between two models, over the arrays that are compressed: batch statistics always move."""
    return math.hypot(*(finite_norm(after[slot.name] - before[slot.name]) for slot in layout.compressed))


# Types whose median torch lacks. A uint64 above 2**63 turns negative, which can only make it another outlier.
_SORTABLE = {torch.bool: torch.uint8, torch.uint16: torch.int32, torch.uint32: torch.int64, torch.uint64: torch.int64}


def project(w: Tensor, radius: float | None) -> Tensor:
    """Return the point of the l2 ball of this radius about the origin that is nearest to w, shape (d,)."""
    if radius is None:
        return w
    norm = finite_norm(w)
    return w if norm <= radius else w * (radius / norm)

"""From w_t and the outcome of a round to w_{t+1}, part by part."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.layout import Layout
from flwr_robustcomp.spans import Span, parts_of
from flwr_robustcomp.strategies.aggregation import finite_norm, is_finite_model, project
from flwr_robustcomp.strategies.packed_sum import PackedSum

__all__ = ["NextModel", "next_model"]


@dataclass(frozen=True)
class NextModel:
    """w_{t+1}.

    Attributes
    ----------
    arrays : ArrayRecord
        All arrays of the model, in its order.
    step : float
        The l2 distance from w_t, over the arrays that are compressed: batch statistics always move.
    """

    arrays: ArrayRecord
    step: float


def next_model(
    model: Mapping[str, Tensor],
    layout: Layout,
    spans: Sequence[Span],
    step: Tensor | PackedSum,
    step_size: float,
    aside: Mapping[str, Tensor],
    radius: float | None = None,
    tied: Mapping[str, str] | None = None,
) -> NextModel | None:
    """Return Pi_W(w_t - gamma step); None where an entry overflows the model's dtype.

    Parameters
    ----------
    model : mapping of str to Tensor
        w_t.
    layout, spans
        Of the model.
    step : Tensor, shape (d,), or PackedSum
        Of a sum, one part at a time is in memory.
    step_size : float
        gamma.
    aside : mapping of str to Tensor
        The new values of the arrays that travel uncompressed or exactly; the step does not move them.
    radius : float, optional
        Of W, an l2 ball about the origin. Projecting needs the whole vector.
    tied : mapping of str to str, optional
        For each tied array, the one that it copies.
    """
    if not is_finite_model(aside, model):
        return None
    arrays: dict[str, Array] = {name: wire.to_array(tensor) for name, tensor in aside.items()}
    distances: list[float] = []
    parts = parts_of(spans, layout.compressed, whole=radius is not None)
    # Memory from numpy, which asks the system for huge pages: faults of small ones would take longer than the sum.
    size = max(part.stop - part.start for part in parts)
    room = torch.from_numpy(np.empty(size, f"f{layout.working_dtype.itemsize}"))
    for part in parts:
        w = room[: part.stop - part.start]
        moves = step.part(part, out=w) if isinstance(step, PackedSum) else step[part.start : part.stop]
        for slot in part.slots:
            place = slice(slot.start - part.start, slot.stop - part.start)
            torch.sub(model[slot.name].reshape(-1).to(w.dtype), moves[place], alpha=step_size, out=w[place])
        moved = {name: tensor for name, tensor in layout.split(project(w, radius), part.slots).items() if name not in aside}
        if not is_finite_model(moved, model):
            return None
        for name, tensor in moved.items():
            arrays[name] = wire.to_array(tensor)
            distances.append(finite_norm(tensor.sub_(model[name])))  # in its place: the Array has its own bytes
    arrays |= {name: copy.copy(arrays[source]) for name, source in (tied or {}).items()}
    record = ArrayRecord()
    for name in layout.order:
        record[name] = arrays[name]
    return NextModel(record, math.hypot(*distances))

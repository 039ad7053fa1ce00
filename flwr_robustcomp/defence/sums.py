"""The weighted sum of compressed updates, the aggregated buffers, and the step that they give a model."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp import kernels
from flwr_robustcomp.compressors.arraywise.folding import Shapes
from flwr_robustcomp.compressors.by_array import ArraySum, PackedArrays, split_sum
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_view, bands, is_finite, widened
from flwr_robustcomp.compressors.packing.exact import keeps_non_finite
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Part, Span, parts_of
from flwr_robustcomp.compressors.payload import working_name
from flwr_robustcomp.defence.update import Update, common_to_most
from flwr_robustcomp.ops.norms import array_norm, vector_norm


@dataclass(frozen=True)
class PackedSum:
    """The sum scale * sum_i weights[i] Q(x_i) of m compressed updates, shape (d,), computed on demand and slice by slice.

    Updates of weight 0 are not decoded. ``layout`` describes the model, and ``spans`` the separately compressed vectors.
    """

    updates: Sequence[Update]
    weights: Sequence[float]
    layout: Layout
    spans: Sequence[Span]
    scale: float = 1.0

    def part(self, part: Part, out: Tensor | None = None) -> Tensor:
        """Compute the slice of the sum for one group of arrays (``part``), in the working dtype, into ``out`` if given."""
        size, dtype = part.stop - part.start, self.layout.working_dtype
        total = torch.zeros(size, dtype=dtype, device="cpu") if out is None else out.zero_()
        used = [i for i, weight in enumerate(self.weights) if weight != 0]
        weights = [float(self.weights[i]) for i in used]
        for index, span in enumerate(part.spans, start=part.first):
            span.compressor.accumulate(total[span.start : span.stop], [self.updates[i].payloads[index] for i in used], weights)
        return total if self.scale == 1.0 else total.mul_(self.scale)

    def dense(self) -> Tensor:
        """Compute the whole sum as a dense vector, shape (d,)."""
        (whole,) = parts_of(self.spans, self.layout.compressed, whole=True)
        return self.part(whole)

    def by_array(self) -> SumByArray | None:
        """Return the sum in the form that needs no whole vector, if the model is compressed as one and has that form."""
        payloads = [update.payloads[0] for update in self.updates]
        packed = PackedArrays(self.spans[0].compressor, payloads, self.layout.shapes)
        if self.spans[0].name is not None or not packed.sums_by_array:
            return None
        weights = np.outer(np.array(self.weights, float), np.ones(len(self.layout.compressed)))
        return SumByArray(packed.weighted(weights, np.dtype(working_name(self.layout.dtype_name))), self.scale)


@dataclass(frozen=True)
class SumByArray:
    """``scale`` times a sum of compressed updates, shape (d,), that is held and read array by array."""

    arrays: Sequence[ArraySum]
    scale: float = 1.0

    @classmethod
    def of(cls, vector: Floats, shapes: Shapes) -> SumByArray:
        """Wrap a whole vector of arrays with these shapes. Nobody may write to it from now on."""
        return cls(split_sum(vector, shapes))

    def take(self, number: int) -> Tensor:
        """Return the compressed array at an index as a new flat vector. Taking it again may cost as much as its sum."""
        entries = torch.from_numpy(self.arrays[number].take())
        return entries if self.scale == 1 else entries.mul_(self.scale)

    @property
    def norm(self) -> float:
        """The l2 norm. It holds the arrays until they are taken."""
        return abs(self.scale) * math.hypot(*(array_norm(array.folded) for array in self.arrays))

    def dense(self) -> Tensor:
        """Return the whole sum as a new vector."""
        return torch.cat([self.take(number) for number in range(len(self.arrays))])

    @np.errstate(over="ignore", invalid="ignore")  # a strategy refuses a step that is not finite
    def subtracted_from(self, weights: Tensor, number: int, factor: float, room: Tensor | None = None) -> Tensor:
        """Return some weights minus a multiple of the array at an index, which this takes, in the working dtype.

        The result is the ``room``, if that has this dtype.
        """
        entries = self.arrays[number].take(None if room is None else room.numpy().reshape(-1))
        out = torch.from_numpy(entries.reshape(weights.shape))
        if room is not None and room.dtype == out.dtype:
            out = room
        for band, before, result in bands(entries, as_view(weights), out.numpy()):
            if factor * self.scale != 1:
                band *= factor * self.scale
            np.subtract(widened(before), band, out=result)
        return out


StepVector = Tensor | PackedSum | SumByArray
"""A step of shape (d,). The last two compute it when it is read, and have the method ``dense``."""


def as_dense(step: StepVector) -> Tensor:
    """Return a step as a tensor."""
    return step if isinstance(step, Tensor) else step.dense()


def new_buffers(
    updates: Sequence[Update],
    layout: Layout,
    model: Mapping[str, Tensor],
    weights: Sequence[float] | None = None,
    trim: int = 0,
) -> dict[str, Tensor]:
    """Aggregate the uncompressed arrays, such as BatchNorm statistics, and any array that most nodes sent losslessly.

    The result is the element-wise lower median, which keeps the dtype and lies in the honest range; with ``weights`` it is the
    weighted mean. With a ``trim`` too, that mean is clamped near the median, so that it lies in the honest range again.

    Pass all accepted updates: if a filter drops honest ones, Byzantine clients can be a majority of the rest.
    For the same reason, a node that did not send an array losslessly counts as leaving it unchanged.
    """
    columns = {slot.name: [update.buffers[slot.name] for update in updates] for slot in layout.uncompressed}
    for name, senders in Counter(name for update in updates for name in update.exact).items():
        if 2 * senders > len(updates):
            columns[name] = [update.exact.get(name, model[name]) for update in updates]
    return {name: _aggregated(values, model.get(name), weights, trim) for name, values in columns.items()}


def _aggregated(values: list[Tensor], before: Tensor | None, weights: Sequence[float] | None, trim: int) -> Tensor:
    if before is not None and all(value is before for value in values):  # a frozen array may be too large to stack
        return before.clone()
    if weights is not None and not trim:
        return weighted_mean(values, weights)
    median = _median(values, before)
    if weights is None or 2 * trim >= len(values):
        return median
    return _clamped_mean(values, weights, median, trim)


def sizes_of(updates: Sequence[Update], counted: Mapping[int, float]) -> dict[int, int]:
    """Return each node's example count: the one that the defence used (``counted``), or else the median reported count."""
    median = statistics.median_low(update.weight for update in updates)
    return {update.node_id: max(1, round(counted.get(update.node_id, median))) for update in updates}


def agreed_ties(updates: Sequence[Update]) -> dict[str, str]:
    """Return the weight ties that most nodes report, as a map from each tied array's name to its source array's name."""
    return dict(common_to_most([update.tied.items() for update in updates]))


def _median(values: list[Tensor], before: Tensor | None) -> Tensor:
    """Return the lower median. If half of the nodes would make the array jump, the middle values nearer to ``before`` win."""
    dtype, stacked = values[0].dtype, torch.stack(values)
    lower = stacked.to(_SORTABLE.get(dtype, dtype)).median(dim=0).values.to(dtype)
    if len(values) % 2 or before is None or not dtype.is_floating_point or not (jump := lower.dist(before)) > 3 * before.norm():
        return lower
    upper = -stacked.neg_().median(dim=0).values
    nearer = torch.where((upper - before).abs() < (lower - before).abs(), upper, lower)
    return nearer if 10 * nearer.dist(before) < jump else lower


def _clamped_mean(values: list[Tensor], weights: Sequence[float], median: Tensor, trim: int) -> Tensor:
    """Return the weighted mean, clamped to the range that is left without the ``trim`` lowest and highest values.

    A larger minority can widen that range. So the mean also stays within the median absolute deviation of the ``median``, and
    within half of its magnitude, which keeps a variance away from zero. Counters and infinite constants are the median.
    """
    if not median.is_floating_point():
        return median
    ascending = torch.stack(values).sort(dim=0).values  # (m, ...)
    deviation = (ascending - median).abs().sort(dim=0).values[len(values) // 2]
    radius = torch.minimum(deviation, median.abs() / 2)
    mean = weighted_mean(values, weights).clamp(ascending[trim], ascending[-1 - trim])
    mean = mean.clamp(median - radius, median + radius)
    return torch.where(mean.isfinite(), mean, median)


def weighted_mean(values: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return the weighted mean in the arrays' dtype; an entry on which all agree keeps its exact value."""
    first, total = values[0], sum(weights)
    mean = torch.zeros(first.shape, dtype=torch.float64, device="cpu")
    agreed = torch.ones(first.shape, dtype=torch.bool, device="cpu")
    for value, weight in zip(values, weights, strict=True):
        if weight:
            mean.add_(value.double(), alpha=weight / total)
            agreed &= value == first
    return torch.where(agreed, first, (mean if first.is_floating_point() else mean.round()).to(first.dtype))


def median_delta(updates: Sequence[Update]) -> float | None:
    """Return the lower median of the compression contraction factors that clients reported; None if none did.

    The values are unverified and purely diagnostic. A minority can move the median only within the others' range.
    """
    deltas = [update.delta for update in updates if update.delta is not None]
    return statistics.median_low(deltas) if deltas else None


def is_finite_model(model: Mapping[str, Tensor], before: Mapping[str, Tensor] | None = None) -> bool:
    """Whether a model's floating arrays are finite, apart from non-finite entries that ``before`` already had."""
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


# Types whose median torch lacks. A uint64 above 2**63 turns negative, which can only make it another outlier.
_SORTABLE = {torch.bool: torch.uint8, torch.uint16: torch.int32, torch.uint32: torch.int64, torch.uint64: torch.int64}


def project(w: Tensor, radius: float | None) -> Tensor:
    """Return the point of the l2 ball of this radius about the origin that is nearest to w, shape (d,)."""
    if radius is None:
        return w
    norm = finite_norm(w)
    return w if norm <= radius else w * (radius / norm)


def _by_array(step: StepVector) -> SumByArray | None:
    """Return a step as a `SumByArray`, if it can be one."""
    if isinstance(step, PackedSum):
        return step.by_array()
    return step if isinstance(step, SumByArray) else None


class Rooms(Protocol):
    """The memory of a model that is being computed."""

    def room(self, name: str, like: Tensor) -> Tensor | None:
        """Return a tensor in which to compute an array, or None to use any."""


def stepped(
    model: Mapping[str, Tensor],
    layout: Layout,
    spans: Sequence[Span],
    step: StepVector,
    step_size: float,
    draft: Rooms | None = None,
) -> Iterator[tuple[str, Tensor]]:
    """Yield the name and value of each compressed array in ``model - step_size * step``.

    The values may share one buffer, or be rooms of the ``draft``.
    """
    summed = _by_array(step)
    if summed is not None:
        names = [slot.name for slot in layout.compressed]
        arrays = kernels.streamed(
            lambda i, room: summed.subtracted_from(model[names[i]], i, step_size, room),
            range(len(names)),
            layout.dim,
            room=lambda i: None if draft is None else draft.room(names[i], model[names[i]]),
        )
        yield from zip(names, arrays, strict=True)
        return
    parts = parts_of(spans, layout.compressed, whole=False)
    if not isinstance(step, PackedSum):  # no need for a second whole vector
        parts = [Part(0, slot.start, slot.stop, (), (slot,)) for slot in layout.compressed]
    # Memory from numpy, which asks the system for huge pages: faults of small ones would take longer than the sum.
    size = max(part.stop - part.start for part in parts)
    room = torch.from_numpy(np.empty(size, f"f{layout.working_dtype.itemsize}"))
    for part in parts:
        w = room[: part.stop - part.start]
        moves = step.part(part, out=w) if isinstance(step, PackedSum) else as_dense(step)[part.start : part.stop]
        for slot in part.slots:
            place = slice(slot.start - part.start, slot.stop - part.start)
            torch.sub(model[slot.name].reshape(-1).to(w.dtype), moves[place], alpha=step_size, out=w[place])
            yield slot.name, w[place].reshape(slot.shape)

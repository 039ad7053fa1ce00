"""The next model: its draft, its remainders in half precision, and the repair of its dtypes, ranges and ties.

Error feedback for a model in half precision: what rounding takes from a step is added to the next (Kahan summation). The mean
of the nodes' steps is often below half the spacing of bfloat16 or float16, even if each node has moved some weights.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.values import (
    BAND,
    as_numpy,
    as_tensor,
    as_view,
    bands,
    distance,
    in_dtype,
    narrowed,
    numpy_dtype,
    widened,
)
from flwr_robustcomp.compressors.packing.exact import is_non_negative
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.defence.sums import agreed_ties, finite_norm, is_finite_model, project
from flwr_robustcomp.wire.downlink.replica import fingerprint
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.npy import ArrayBuffer, record_of


class Draft:
    """Collects a model's arrays. One that was computed in its `room` becomes an Array without a copy."""

    def __init__(self) -> None:
        self._rooms: dict[str, tuple[Tensor, ArrayBuffer]] = {}
        self._arrays: dict[str, Array | ArrayBuffer] = {}

    def room(self, name: str, like: Tensor) -> Tensor | None:
        """Return a tensor in which to compute an array; None if it is small, or will be computed in a wider dtype."""
        if like.numel() <= BAND or like.dtype not in (torch.float32, torch.float64):
            return None
        buffer = ArrayBuffer(tuple(like.shape), dtype_name(like.dtype))
        room = torch.from_numpy(buffer.view())
        self._rooms[name] = room, buffer
        return room

    def put(self, name: str, tensor: Tensor) -> None:
        """Keep an array's final values. Any tensor but its room may be overwritten afterwards."""
        room, buffer = self._rooms.pop(name, (None, None))
        self._arrays[name] = buffer if buffer is not None and tensor is room else wire.to_array(tensor)

    def finish(self) -> dict[str, Array]:
        """Return the Arrays. A room that is still in use elsewhere is copied."""
        return {name: array.finish() if isinstance(array, ArrayBuffer) else array for name, array in self._arrays.items()}


_DTYPE = "bfloat16"
"""A remainder needs few digits, but would underflow in float16."""


def needs_remainder(before: Tensor, combined: Tensor) -> bool:
    """Whether an array in half precision has been combined in a wider dtype."""
    return before.dtype in (torch.bfloat16, torch.float16) and combined.dtype in (torch.float32, torch.float64)


def label_of(name: str, array: Tensor) -> str:
    """Return the key of an array's remainder. It has a hash of the values, so a model that the app swaps in gets none."""
    return f"{fingerprint(array):x}:{name}"


@dataclass
class Remainders:
    """What rounding has taken from the arrays of the latest model, by `label_of`."""

    by_label: dict[str, Tensor] = field(default_factory=dict)

    @np.errstate(over="ignore", invalid="ignore")
    def rounded(self, name: str, before: Tensor, combined: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return ``combined`` plus the remainder of ``before``, rounded to that array's dtype, and the new remainder if any.

        The old remainder is used up, and the new one takes its memory. An entry that has not moved, or has become zero,
        takes no remainder.
        """
        dtype = dtype_name(before.dtype)
        after = np.empty(before.shape, numpy_dtype(dtype))
        carried = self.by_label.pop(label_of(name, before), None)
        if carried is not None and (carried.shape, dtype_name(carried.dtype)) == (before.shape, _DTYPE):
            remainder = as_view(carried)
        else:
            remainder = np.zeros(before.shape, numpy_dtype(_DTYPE))
        for start, aim, result, rest in bands(as_view(before), as_view(combined), after, remainder):
            is_still = aim == widened(start)
            total = np.where(is_still | (aim == 0), aim, aim + widened(rest))
            result[:] = narrowed(total, dtype)
            lost = np.where(is_still, widened(rest), total - widened(result))
            rest[:] = narrowed(np.where(np.isfinite(lost), lost, 0), _DTYPE)
        return as_tensor(after), as_tensor(remainder) if remainder.view(np.uint16).any() else None


_ROUNDING = 1.01
"""The factor by which a projected model can exceed the radius in half precision."""

_OUTSIDE = "radius = %g shrinks the whole model, whose norm is %.3g"


@dataclass(frozen=True)
class NextModel:
    """The next global model, and its l2 distance from the previous one, not counting buffers such as BatchNorm statistics."""

    arrays: ArrayRecord
    step: float | None
    remainders: dict[str, Tensor] = field(default_factory=dict)  # of rounding to half precision, as in `Remainders`


@dataclass(frozen=True)
class PostProcessor:
    """Post-processes an aggregated model: l2 projection, and repair of dtypes, and of non-negative and tied arrays.

    Attributes
    ----------
    round_ : Round
        The round, with all accepted updates.
    start : mapping of str to Tensor
        The current global model, or the mean of the models that the nodes were sent.
    trim : int or None
        How many nodes may disagree that an array is non-negative. None disables that repair: personalised models have no common
        range, and under differential privacy a median's sensitivity differs from the mean's.
    radius : float or None
        The radius of the l2 ball about the origin that the model is projected onto.
    remainders : Remainders
        What rounding has taken from ``start``, if it has arrays in half precision.
    """

    round_: Round
    start: Mapping[str, Tensor]
    trim: int | None
    radius: float | None = None
    remainders: Remainders = field(default_factory=Remainders)

    def __call__(
        self,
        arrays: Iterable[tuple[str, Tensor]],
        buffers: Mapping[str, Tensor],
        *,
        pruned: bool = False,
        draft: Draft | None = None,
    ) -> NextModel | None:
        """Return the next model, or None if it is not finite in the model's dtypes.

        Parameters
        ----------
        arrays : iterable of (str, Tensor)
            The combined arrays, in any precision. Each may be overwritten once the next is read.
        buffers : mapping of str to Tensor
            Separately aggregated arrays, such as BatchNorm statistics; they replace the combined ones of the same name.
        pruned : bool
            Whether zeros may be intended, as in the result of the app's strategy. Only negative entries are then repaired.
        draft : Draft, optional
            The draft in whose rooms the ``arrays`` are computed.
        """
        layout = self.round_.layout
        if not is_finite_model(buffers, self.start):
            return None
        if self.radius is not None:
            arrays = self._projected(arrays)
        draft = draft or Draft()
        remainders: dict[str, Tensor] = {}
        others = ((name, array) for name, array in arrays if name not in buffers)
        step = self._put_repaired(draft, remainders, others, pruned=pruned)
        if step is None:
            return None
        finished = {name: wire.to_array(tensor) for name, tensor in buffers.items()} | draft.finish()
        for name, source in agreed_ties(self.round_.updates).items():
            if name in finished and source in finished and finished[name].shape == finished[source].shape:
                finished[name] = copy.copy(finished[source])
        model = record_of((name, finished[name]) for name in layout.order)
        return NextModel(wire.for_app(model, layout.app_dtypes), step, remainders)

    def _put_repaired(
        self, draft: Draft, remainders: dict[str, Tensor], arrays: Iterable[tuple[str, Tensor]], *, pruned: bool
    ) -> float | None:
        """Fill the draft and its ``remainders``. Return how far the compressed arrays have moved; None if one is not finite."""
        distances = []
        for name, combined in arrays:
            before = self.start[name]
            if needs_remainder(before, combined):
                rounded, remainder = self.remainders.rounded(name, before, combined)
            else:
                rounded, remainder = in_dtype_of(before, combined), None
            repaired = self._repaired(name, rounded, pruned=pruned)
            if repaired is None:
                return None
            after, moved = repaired
            draft.put(name, after)
            if remainder is not None and after is rounded:
                remainders[label_of(name, after)] = remainder
            if name in self.round_.layout.numbers:
                distances.append(moved)
        return math.hypot(*distances)

    def _repaired(self, name: str, after: Tensor, *, pruned: bool) -> tuple[Tensor, float] | None:
        """Return an array of the next model, and how far its finite entries have moved; None if it is not finite."""
        before = self.start[name]
        if not after.is_floating_point():
            return after, 0.0
        moved = distance(as_view(after), as_view(before))
        if not (math.isfinite(moved) or is_finite_model({name: after}, self.start)):
            after = torch.where(before.isinf() & after.isnan(), before, after)  # an optimiser subtracts a mask from itself
            if not is_finite_model({name: after}, self.start):
                return None
        in_range = self.in_range(name, after, pruned=pruned)
        if in_range is not after or not math.isfinite(moved):
            moved = distance(as_view(in_range), as_view(before), lambda band: finite_norm(torch.from_numpy(band)))
        return in_range, moved

    def _projected(self, arrays: Iterable[tuple[str, Tensor]]) -> Iterable[tuple[str, Tensor]]:
        layout = self.round_.layout
        if self.radius is not None and self.round_.model_norm > _ROUNDING * self.radius:
            LOG.warning(_OUTSIDE, self.radius, self.round_.model_norm)
        model = {name: tensor.clone() for name, tensor in arrays}
        projected = project(layout.flatten(model), self.radius)
        return (model | layout.split(projected)).items()

    def in_range(self, name: str, after: Tensor, *, pruned: bool) -> Tensor:
        """Keep a non-negative array, such as a variance, from turning negative through rounding, an optimiser or an attack.

        Of the nodes that changed the array, all but ``trim`` must have sent it losslessly and non-negative. An entry of
        ``after`` that fell to zero or below then becomes the smaller of its old value and those nodes' median, so the step
        never grows. ``pruned`` leaves zeros alone. If nothing is repaired, ``after`` itself is returned.
        """
        trim = self.trim
        if trim is None or not after.is_floating_point():
            return after
        if not is_non_negative(as_view(self.start[name])):
            return after
        before = as_numpy(self.start[name]).ravel()
        values = as_numpy(after).ravel()
        if pruned:
            fallen = np.flatnonzero(values < 0)
        else:
            fallen = np.flatnonzero((values <= 0) & (values < before))
        if not fallen.size:
            return after
        number = self.round_.layout.numbers.get(name)
        sent = [self._exact_values(index, name, number, before) for index in range(len(self.round_))]
        voters = [entries for entries in sent if entries is None or not np.array_equal(entries, before)]
        kept = [entries[fallen] for entries in voters if entries is not None and (entries >= 0).all()]
        if len(kept) < len(voters) - trim or 2 * len(kept) <= len(voters):
            return after
        repaired = values.copy()
        median = np.sort(kept, axis=0)[(len(kept) - 1) // 2]
        repaired[fallen] = np.minimum(median, before[fallen])
        return torch.from_numpy(repaired).reshape(after.shape).to(after.dtype)

    def _exact_values(self, index: int, name: str, number: int | None, before: np.ndarray) -> np.ndarray | None:
        """Return one array of a client's local model, flattened, if it was sent losslessly; otherwise None.

        ``index`` selects the client's update, and ``name`` the array. ``number`` is the array's position among the compressed
        arrays, or None if it is not one of them. ``before`` is its value in the global model.
        """
        round_ = self.round_
        update = self.round_.updates[index]
        if number is None or name in update.exact:
            return as_numpy((update.buffers | update.exact)[name]).ravel()
        if round_.spans[0].name is None:  # one span holds all arrays
            span = 0
            within = number
        else:
            span = number
            within = 0
        compressor = round_.spans[span].compressor
        if not isinstance(compressor, Arraywise) or not update.is_step:
            return None
        with np.errstate(over="ignore"):
            entries = compressor.exact_entries(update.payloads[span], within)
            if entries is None:
                return None
            return before - entries


def in_dtype_of(before: Tensor, after: Tensor) -> Tensor:
    """Cast ``after`` to the dtype of ``before``, because Flower's means of float16 and of integers have wider dtypes."""
    if after.is_floating_point() and not before.is_floating_point():
        after = after.round()
    return in_dtype(after, before.dtype)

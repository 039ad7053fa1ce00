"""`Trained`: a training function's arrays, sorted by how they will travel."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import torch
from flwr.app import Array
from torch import Tensor

from flwr_robustcomp.clients.exchange import Exchange
from flwr_robustcomp.clients.update import Reply, read_aside, read_update, replied_values, tied_arrays
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.packing.buffers import same_values
from flwr_robustcomp.packing.layout import Slot
from flwr_robustcomp.packing.spans import Part, Span
from flwr_robustcomp.packing.spared import is_fragile, is_non_negative, spared_arrays

__all__ = ["Trained"]


@dataclass(frozen=True)
class Trained:
    """The model's arrays in a reply.

    Attributes
    ----------
    exchange : Exchange
        Which they were taken out of.
    reply : {"weights", "update"}
        What they hold.
    arrays : dict of str to Array
        Those that travel as an update, until `take_update` has read them.
    buffers, exact : dict of str to Tensor
        The new values of the uncompressed arrays, and of the statistics that bypass compression (`wire.exact`).
    tied : dict of str to str
        For each tied array, the one that it copies.
    """

    exchange: Exchange
    reply: Reply
    arrays: dict[str, Array]
    buffers: dict[str, Tensor]
    exact: dict[str, Tensor]
    tied: dict[str, str]

    @classmethod
    def taken(cls, exchange: Exchange, reply: Reply, exact: dict[str, Tensor], *, clipped: bool) -> Self:
        """Take the arrays out of the answer. A clipped update gets no ties: copying an array could lengthen it."""
        layout, model, arrays = exchange.layout, exchange.model, exchange.take()
        for name in exact:
            del arrays[name]  # so its update is zero
        tied = tied_arrays(layout, model, arrays) if reply == "weights" and not clipped else {}
        return cls(exchange, reply, arrays, read_aside(layout, model, arrays), exact, tied)

    def prepare(self, spans: Sequence[Span], *, feedback: bool) -> Sequence[Span]:
        """Return the spans with `Arraywise` told which arrays to send exactly, and whether its errors are fed back."""
        if not any(isinstance(span.compressor, Arraywise) for span in spans):
            return spans
        slots = {slot.name: slot for slot in self.exchange.layout.compressed}
        shapes = {name: tuple(slot.shape) for name, slot in slots.items()}
        moved = [name for name, slot in slots.items() if self._moved(slot)]
        spared = spared_arrays(shapes, moved, lambda name: self._is_fragile(slots[name]))

        def prepared(span: Span) -> Span:
            if not isinstance(span.compressor, Arraywise):
                return span
            names = slots if span.name is None else [span.name]
            compressor = span.compressor.for_feedback() if feedback else span.compressor
            return replace(span, compressor=compressor.sparing(i for i, name in enumerate(names) if name in spared))

        return [prepared(span) for span in spans]

    def take_update(self, part: Part, out: Tensor) -> Tensor:
        """Write x of a part to ``out``, and let go of its arrays."""
        keeps_range = self.reply == "weights" and any(isinstance(span.compressor, Arraywise) for span in part.spans)
        for slot in reversed(part.slots):  # malloc gives memory back from the end of its heap
            x = out[slot.start - part.start : slot.stop - part.start]
            read_update(self.exchange.layout, [slot], self.exchange.model, self.arrays, self.reply, out=x)
            if keeps_range and slot.name in self.arrays:
                self._keep_positive(slot, x)
            self.arrays.pop(slot.name, None)
        return out

    def _moved(self, slot: Slot) -> bool:
        if slot.name not in self.arrays:
            return False
        replied = replied_values(self.arrays[slot.name], slot)
        if self.reply == "update":
            return bool(replied.any())
        return not same_values(as_numpy(self.exchange.model[slot.name]), replied)

    def _is_fragile(self, slot: Slot) -> bool:
        before = as_numpy(self.exchange.model[slot.name])
        if self.reply == "update":  # the node's new values depend on the server's step
            return is_fragile(before, before)
        return is_fragile(before, replied_values(self.arrays[slot.name], slot))

    def _keep_positive(self, slot: Slot, x: Tensor) -> None:
        """Round x down where an entry of a non-negative array shrank so much that w_t - x would be zero."""
        if not is_non_negative(after := replied_values(self.arrays[slot.name], slot)):
            return
        before, positive = self.exchange.model[slot.name].reshape(-1), after.reshape(-1) > 0
        if (lost := np.flatnonzero(positive & (as_numpy(x.to(slot.dtype)) >= as_numpy(before)))).size:
            x[lost] = torch.nextafter(before[lost], before.new_tensor(-torch.inf)).to(x.dtype)

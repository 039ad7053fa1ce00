"""`Trained`: the arrays that a training function returned, grouped by how they will be sent."""

from __future__ import annotations

import functools
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Self

import numpy as np
from flwr.app import Array

from flwr_robustcomp import wire
from flwr_robustcomp._internal.heap import trim_heap
from flwr_robustcomp.clients.exchange import Exchange
from flwr_robustcomp.clients.update import Moved, Reply, before_and_after, is_non_zero, replied_array, tied_arrays, write_update
from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.coding.masks import Floats, write_zeros
from flwr_robustcomp.compressors.coding.values import Values, narrowed, rounded
from flwr_robustcomp.compressors.packing.exact import (
    has_scattered_zeros,
    is_non_negative,
    same_values,
)
from flwr_robustcomp.compressors.packing.layout import Slot
from flwr_robustcomp.compressors.packing.padding import (
    IdleSlices,
    Padding,
    decaying_slices,
    is_weight_matrix,
    padded_entries,
    padding_of,
    untouched_slices,
)
from flwr_robustcomp.compressors.payload import working_name
from flwr_robustcomp.wire import npy

_READ_ONCE = 1 << 20
"""In a model of up to so many entries, each array is cast once. In a larger one, keeping the casts could fill the memory."""


@dataclass(frozen=True)
class Trained:
    """The model's arrays from a training reply, split into arrays to compress and arrays to send exactly.

    It holds the `Updates` of one node.

    Attributes
    ----------
    reply : {"weights", "update"}
        Whether the arrays hold new weights or the update.
    arrays : dict of str to Array
        The arrays to send as a compressed update; `take` removes them.
    buffers, exact : dict of str to Array
        New values to send uncompressed: of the configured buffers, and of further statistics found in this reply.
    tied : dict of str to str
        For each tied array, the name of the array that it equals.
    padding : dict of str to Padding
        The slices that the app returned as zeros. In ``arrays`` they have their received values, so their update is zero.
    zeros : dict of str to bytes
        The masks of the arrays with scattered zeros (`wire.zeros`).
    untouched : dict of str to IdleSlices
        The slices that `note_untouched` has found.
    """

    exchange: Exchange
    reply: Reply
    arrays: dict[str, Array]
    buffers: dict[str, Array]
    exact: dict[str, Array]
    tied: dict[str, str]
    padding: dict[str, Padding] = field(default_factory=dict)
    zeros: dict[str, bytes] = field(default_factory=dict)
    untouched: dict[str, IdleSlices] = field(default_factory=dict)
    _read: dict[str, tuple[Values, Values]] = field(default_factory=dict, init=False, repr=False, compare=False)
    _to_store: list[npy.ArrayBuffer] = field(default_factory=list, init=False, repr=False, compare=False)

    @classmethod
    def taken(cls, exchange: Exchange, reply: Reply, exact: dict[str, Array], *, clipped: bool) -> Self:
        """Move the model's arrays out of the reply, and group them by how they will be sent; ``exact`` ones go uncompressed.

        ``clipped`` says that the update's norm must stay within a bound. Tied weights are then treated as separate arrays,
        since the server would copy one's update to the other and so raise the norm.
        """
        layout, model, arrays = exchange.layout, exchange.values, exchange.take()
        for name in exact:
            del arrays[name]  # so its update is zero
        tied = tied_arrays(layout, model.views, arrays) if reply == "weights" and not clipped else {}
        buffers = {
            slot.name: replied_array(arrays[slot.name], slot) if slot.name in arrays else npy.write(model.stored[slot.name])
            for slot in layout.uncompressed
        }
        trained = cls(exchange, reply, arrays, buffers, exact, tied)
        if reply == "weights" and not clipped and wire.offer.reads(exchange.message.content, wire.exact.PADDING_FORMAT):
            trained._take_padding()
        if reply == "weights" and not clipped and wire.offer.reads(exchange.message.content, wire.zeros.FORMAT):
            trained._note_zeros()
        return trained

    @functools.cached_property
    def _wants_every_zero(self) -> bool:
        return wire.offer.reads(self.exchange.message.content, wire.zeros.EVERY_ZERO)

    def _note_zeros(self) -> None:
        for name, slot in self._moved_slots.items():
            before, after = self._values(slot)
            needs_mask = not after.all() if self._wants_every_zero else has_scattered_zeros(before, after)
            if needs_mask:
                self.zeros[name] = write_zeros(before, after)

    def note_untouched(self, unquantised: Container[str]) -> None:
        """Find the slices of the quantised arrays that training has not changed, if the server reads masks."""
        if self.reply != "weights" or not wire.offer.reads(self.exchange.message.content, wire.zeros.FORMAT):
            return
        for name, slot in self._moved_slots.items():
            if name not in unquantised and len(slot.sides) > 1:
                values = self._values(slot)
                slices = IdleSlices(untouched_slices(*values), decaying_slices(*values))
                if any(slices):
                    self.untouched[name] = slices

    def _take_padding(self) -> None:
        """Move the zero padding out of ``arrays``, if a weight matrix has any."""
        layout = self.exchange.layout
        slots = [slot for slot in layout.compressed if slot.name in self.arrays]
        large = (self._values(slot) for slot in slots if slot.stop - slot.start >= SMALL_ARRAY)
        if not any(is_weight_matrix(after) and padding_of(before, after) for before, after in large):
            return
        paddings = {slot.name: padding for slot in slots if (padding := padding_of(*self._values(slot)))}
        if wire.exact.padding_fits(layout, paddings):
            self.padding.update(paddings)
        for slot in slots:
            if slot.name in self.padding:
                filled = np.where(padded_entries(self.padding[slot.name], slot.sides), *self._values(slot))
                self.arrays[slot.name] = npy.restored(npy.write(npy.Stored.of(filled, slot.dtype_name)), slot.app_dtype)
                self._read.pop(slot.name, None)

    @property
    def moved(self) -> Moved:
        """The arrays whose update is not zero. Keeping this would make a cycle, which holds the model until a collection."""
        masked = self.zeros.keys() if self._wants_every_zero else ()
        return Moved(self.exchange.layout, self._moved_slots, self._values, masked)

    @functools.cached_property
    def _moved_slots(self) -> dict[str, Slot]:
        slots = self.exchange.layout.compressed
        return {slot.name: slot for slot in slots if slot.name in self.arrays and self._has_moved(slot)}

    def take(self, slots: Sequence[Slot], *, keep_range: bool, will_store: bool) -> Floats:
        """Return the update of some consecutive arrays as one row, and free the replied arrays (see `Updates.take`)."""
        size = slots[-1].stop - slots[0].start
        dtype = working_name(self.exchange.layout.dtype_name)
        if will_store:
            self._to_store.append(npy.ArrayBuffer((size,), dtype))
            x = self._to_store[-1].view()
        else:
            x = np.zeros(size, dtype)
            trim_heap(x.nbytes)
        self._write_update(slots, x, keep_range=keep_range)
        return x[None]

    def store(self) -> list[Array]:
        """Return the row that was taken last as a dense Array, without a copy."""
        return [self._to_store.pop().finish()]

    def _write_update(self, slots: Sequence[Slot], out: Values, *, keep_range: bool) -> None:
        first = slots[0].start
        for slot in reversed(slots):  # malloc gives memory back from the end of its heap
            if slot.name in self.arrays:
                x = out[slot.start - first : slot.stop - first]
                before, after = self._before_and_after(slot)
                del self.arrays[slot.name]
                self._read.pop(slot.name, None)
                write_update(x, before, after, self.reply)
                if keep_range and self.reply == "weights" and is_non_negative(after):
                    _keep_positive(x, self.exchange.values.views[slot.name].reshape(-1), after.reshape(-1), slot.dtype_name)

    def _has_moved(self, slot: Slot) -> bool:
        before, after = self._before_and_after(slot)
        return is_non_zero(after) if self.reply == "update" else not same_values(before, after)

    def _values(self, slot: Slot) -> tuple[Values, Values]:
        """Return one array's values before and after training; if the app replies with an update, both are those before."""
        before, after = self._before_and_after(slot)
        return before, before if self.reply == "update" else after

    def _before_and_after(self, slot: Slot) -> tuple[Values, Values]:
        if slot.name in self._read:
            return self._read[slot.name]
        received = self.exchange.values.views[slot.name]
        before, after = before_and_after(received, self.arrays[slot.name], slot, self.reply)
        if self.exchange.layout.dim <= _READ_ONCE or (before is received and not after.flags.writeable):  # views of bytes
            self._read[slot.name] = before, after
        return before, after


def _keep_positive(x: Values, before: Values, after: Values, dtype: str) -> None:
    """Shrink the update x = before - after in place where rounding it to ``dtype`` would make a positive new weight zero."""
    lost = np.flatnonzero((after > 0) & (rounded(x, dtype) >= before))
    if lost.size:
        limits = narrowed(before[lost], dtype)
        x[lost] = np.nextafter(limits, np.full_like(limits, -np.inf))

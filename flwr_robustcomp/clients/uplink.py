"""The uplink: `compress_updates` turns the updates of k nodes into the Arrays of their replies.

A client mod passes one update, and a simulation many. Updates are read a few arrays at a time, which bounds the memory. The
default's are encoded by NumPy alone, because importing torch would take longer than the rest of a reply.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, MutableMapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, cast

import numpy as np
from flwr.app import Array, ConfigRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.clients.node import report_delta
from flwr_robustcomp.clients.update import Moved, check_finite_update
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import bands, rounded
from flwr_robustcomp.compressors.packing.layout import Layout, Slot
from flwr_robustcomp.compressors.packing.packing import (
    Packing,
    Part,
    Span,
    compress_rows,
    contractions,
    measured_deltas,
    parts_of,
)
from flwr_robustcomp.compressors.payload import working_name
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.ops.norms import squares, vector_norm
from flwr_robustcomp.wire.packed import pack_encoded

if TYPE_CHECKING:
    from torch import Tensor


Records = MutableMapping[str, Any]
"""A node's state, or the records that will go into it."""

_PARTS: OneSlot[Sequence[Part]] = OneSlot()
"""The last result of `Uplink.parts`. The nodes of a process mostly leave the same arrays unquantised."""


class Updates(Protocol):
    """The updates of k nodes that have moved the same arrays."""

    @property
    def moved(self) -> Moved:
        """The arrays whose update is not zero."""

    def take(self, slots: Sequence[Slot], *, keep_range: bool, will_store: bool) -> Floats:
        """Return the updates of some consecutive arrays, shape (k, n), in working precision. The caller may overwrite them.

        ``keep_range`` stops rounding from turning a positive weight into zero. ``will_store`` announces a call of `store`.
        """

    def store(self) -> list[Array]:
        """Return the rows that were taken last, as they are now, as dense Arrays. Any view of them would force a copy."""


class Memory(ABC):
    """What one node carries from round to round in order to correct its compressor, such as an error feedback residual."""

    keeps_error: ClassVar[bool] = False
    """Whether it needs `Compressed.errors`."""

    @abstractmethod
    def correct(self, x: Tensor, index: int) -> None:
        """Turn the update x of the ``index``-th part into the vector to compress, in place."""

    def complete(self, error: Tensor) -> None:  # noqa: B027 - only for a memory that `keeps_error`
        """Add to the compression error of the last part whatever else must be kept, in place."""

    @abstractmethod
    def keep(self, compressed: Compressed, content: RecordDict, state: Records) -> None:
        """Write the node's new ``state``, and add to the ``content`` of its reply what the server must know of that."""


MemoryLoader = Callable[[RecordDict, Layout, Sequence[Part]], Memory]
"""Returns a node's `Memory` for the parts of a model, given the node's state, which it only reads."""


@dataclass(frozen=True)
class Uplink:
    """How the replies to one request are compressed: a mod's settings, together with what the request asks for.

    Attributes
    ----------
    packing, round_ : Packing, int
        The compressors with the request's bits, and the round that seeds their shared randomness.
    load_memory : MemoryLoader or None
        None if the nodes carry nothing from round to round.
    clip_norm : float or None
        The bound on the L2 norm of what is sent, under differential privacy.
    report_norm, report_delta
        As in `CompressionMod`.
    """

    packing: Packing
    round_: int
    load_memory: MemoryLoader | None
    clip_norm: float | None
    report_norm: float | None
    report_delta: bool

    @property
    def sends_update_alone(self) -> bool:
        """Whether the compressor gets the update as it is, with nothing added or clipped."""
        return self.load_memory is None and self.clip_norm is None

    @property
    def is_default(self) -> bool:
        """Whether `Arraywise` encodes the whole model, and nothing else needs the update. That takes no torch."""
        is_arraywise = type(self.packing.compressor) is Arraywise and self.packing.granularity == "model"
        return is_arraywise and self.sends_update_alone and self.report_norm is None

    def parts(self, moved: Moved) -> Sequence[Part]:
        """Return the parts in which such updates are compressed. Each `Arraywise` knows the arrays to leave unquantised."""
        layout = moved.layout
        spans = self.packing.spans(layout, self.round_)
        widths = {span.compressor.planes for span in spans if isinstance(span.compressor, Arraywise)}
        unquantised = {bits: moved.unquantised(bits) for bits in widths}
        needs_whole_update = self.report_norm is not None or self.report_delta or self.clip_norm is not None

        def prepare() -> list[Part]:
            prepared = [self._prepared(span, layout, unquantised) for span in spans]
            return parts_of(prepared, layout.compressed, whole=needs_whole_update)

        return _PARTS.get([spans], (unquantised, self.load_memory is None, needs_whole_update), prepare)

    def _prepared(self, span: Span, layout: Layout, unquantised: dict[int, set[str]]) -> Span:
        compressor = span.compressor
        if not isinstance(compressor, Arraywise):
            return span
        if self.load_memory is not None:
            compressor = compressor.for_feedback()
        numbers = layout.numbers if span.name is None else {span.name: 0}
        exact = [numbers[name] for name in numbers.keys() & unquantised[compressor.planes]]
        return replace(span, compressor=compressor.with_exact(exact))


@dataclass(frozen=True)
class Sender:
    """A node's state, its generator for randomised compressors, and the function that clips its vector, if any."""

    state: RecordDict
    rng: np.random.Generator | None = None
    clip: Callable[[Tensor, Sequence[Span]], Tensor] | None = None


@dataclass
class Compressed:
    """One node's compressed update Q(p), where p is its update after `Memory.correct` and clipping.

    Attributes
    ----------
    arrays : dict of str to Array
        The payloads, by their names in the reply.
    errors : list of Array
        p - Q(p) of each part, if the ``memory`` keeps that.
    norms : dict of str to float
        The norm of p, by its key in the reply, if it is reported.
    delta : float or None
        The contraction factor 1 - ||Q(p) - p||^2 / ||p||^2, if it is reported.
    """

    memory: Memory | None = None
    arrays: dict[str, Array] = field(default_factory=dict)
    errors: list[Array] = field(default_factory=list)
    norms: dict[str, float] = field(default_factory=dict)
    delta: float | None = None

    def finish(self, content: RecordDict, state: Records) -> None:
        """Add the measurements to a reply's ``content``, and write the node's ``state``. Call it once the reply is certain."""
        if self.norms:
            content[wire.NORM_RECORD] = ConfigRecord({**self.norms})
        if self.delta is not None:
            report_delta(content, self.delta)
        if self.memory is not None:
            self.memory.keep(self, content, state)


def compress_updates(uplink: Uplink, parts: Sequence[Part], updates: Updates, senders: Sequence[Sender]) -> list[Compressed]:
    """Compress the updates of k nodes in the ``parts`` that `Uplink.parts` gives for them, and change no node's state.

    A node's result does not depend on the other nodes. Raises `ConfigurationError` if an update is not finite.
    """
    if uplink.is_default and len(senders) == 1:  # the same bytes, without torch and without holding the whole update
        return [_ByGroups(updates, measured=uplink.report_delta).compress(parts[0].spans[0])]
    compressed = [Compressed() for _ in senders]
    if uplink.load_memory is not None:
        layout = updates.moved.layout
        compressed = [Compressed(uplink.load_memory(sender.state, layout, parts)) for sender in senders]
    keeps_errors = any(each.memory is not None and each.memory.keeps_error for each in compressed)
    for index, part in enumerate(parts):
        keep_range = any(isinstance(span.compressor, Arraywise) for span in part.spans)
        rows = torch.from_numpy(updates.take(part.slots, keep_range=keep_range, will_store=keeps_errors))  # (k, n)
        if not uplink.sends_update_alone:
            _correct(rows, index, part, senders, compressed)
        _compress(uplink, rows, part, senders, compressed, leave_errors=keeps_errors)
        del rows
        if keeps_errors:
            for each, error in zip(compressed, updates.store(), strict=True):
                each.errors.append(error)
    return compressed


def _correct(rows: Tensor, index: int, part: Part, senders: Sequence[Sender], compressed: Sequence[Compressed]) -> None:
    """Turn the updates x into the vectors p to compress, in place."""
    for row, sender, each in zip(rows, senders, compressed, strict=True):
        if each.memory is not None:
            each.memory.correct(row, index)
        if sender.clip is not None:
            row.copy_(sender.clip(row, part.spans))


def _compress(
    uplink: Uplink, rows: Tensor, part: Part, senders: Sequence[Sender], compressed: Sequence[Compressed], *, leave_errors: bool
) -> None:
    """Add a part's payloads and measurements to ``compressed``. With ``leave_errors``, the rows p become p - Q(p)."""
    try:
        payloads = compress_rows(rows, part.spans, [sender.rng for sender in senders])
    except ConfigurationError:
        for row in rows.numpy():
            check_finite_update(part.slots, row)  # names the array, which a compressor cannot
        raise
    for each, packed in zip(compressed, payloads, strict=True):
        for span, payload in zip(part.spans, packed, strict=True):
            each.arrays[span.name or wire.MODEL_ARRAY] = wire.pack(payload, span.compressor)
    if uplink.report_norm is not None:
        for each, row in zip(compressed, rows, strict=True):
            each.norms[wire.norm_key(uplink.report_norm)] = vector_norm(row, uplink.report_norm)
    vectors = rows.clone() if leave_errors and uplink.report_delta else rows
    if leave_errors:
        for number, span in enumerate(part.spans):
            span.compressor.subtract(rows[:, span.start : span.stop], [packed[number] for packed in payloads])
    if uplink.report_delta:
        deltas = measured_deltas(vectors, payloads, part.spans, rows if leave_errors else None)
        for each, delta in zip(compressed, deltas, strict=True):
            each.delta = delta
    if leave_errors:
        for each, error in zip(compressed, rows, strict=True):
            cast("Memory", each.memory).complete(error)


class _ByGroups:
    """Lets `Arraywise` read one node's update group by group, so that the update is never whole."""

    def __init__(self, update: Updates, *, measured: bool) -> None:
        self._update = update
        self._moved = update.moved
        self._dtype = self._moved.layout.dtype_name
        self._measured = measured
        self._slots: Sequence[Slot] = ()
        self._x: Floats | None = None  # the last group
        self._scale = np.zeros(1)  # the squared norm of the groups so far
        self._lost = np.zeros(1)  # that of their error

    def compress(self, span: Span) -> Compressed:
        """Return what `_compress` would make of the whole update."""
        layout = self._moved.layout
        compressor = cast("Arraywise", span.compressor)
        moved = {layout.numbers[name] for name in self._moved.slots}
        try:
            encoded = compressor.encode_in_groups(self._read, moved, self._dtype, self._compare if self._measured else None)
        except ConfigurationError:
            if self._x is not None:
                check_finite_update(self._slots, rounded(self._x, self._dtype))
            raise
        compressed = Compressed(arrays={wire.MODEL_ARRAY: pack_encoded(encoded, compressor, layout.dim, self._dtype)})
        if self._measured:
            (compressed.delta,) = contractions(self._lost, self._scale)
        return compressed

    def _read(self, arrays: range) -> Floats:
        """Return the update of some consecutive arrays as one vector, rounded to the model's dtype."""
        self._x = None  # before the next takes as much memory
        self._slots = self._moved.layout.compressed[arrays.start : arrays.stop]
        x: Floats = self._update.take(self._slots, keep_range=True, will_store=False)[0]
        self._x = x
        if working_name(self._dtype) != self._dtype:
            x = x.copy() if self._measured else x  # the rounding is a part of the error
            for (band,) in bands(x):
                band[:] = rounded(band, self._dtype)
        return x

    @np.errstate(over="ignore", invalid="ignore")
    def _compare(self, decoded: Floats) -> None:
        """Compare the last group with what it decodes to, and overwrite that."""
        x = cast("Floats", self._x)
        self._scale += squares(x[None])
        self._lost += squares(np.subtract(x, rounded(decoded, self._dtype), out=decoded)[None])

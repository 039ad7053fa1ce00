"""The update x = w_t - w_local in a client's reply: reading it, the arrays that it moves, and writing it back."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, get_args

import numpy as np
from flwr.app import Array, ArrayRecord

from flwr_robustcomp import wire
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp._internal.lazy import is_instance, torch
from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.arraywise.blocks import SMALL_ARRAY
from flwr_robustcomp.compressors.coding.values import Values, as_view, narrowed, rounded
from flwr_robustcomp.compressors.packing.exact import (
    Fragility,
    as_loaded,
    fragility,
    moving_sums,
    replaced_arrays,
    same_values,
    unquantised_arrays,
    zeros_drown_steps,
)
from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS, Layout, Slot, app_shape, to_floats
from flwr_robustcomp.compressors.packing.packing import keeping_zeros
from flwr_robustcomp.compressors.payload import working_dtype
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.wire import npy

if TYPE_CHECKING:
    from torch import Tensor


Reply = Literal["weights", "update"]
"""The content of a training reply: the new weights w_local, or the update x itself, such as a gradient."""


def check_reply(value: str) -> None:
    """Raise `ConfigurationError` unless ``value`` is "weights" or "update", the two things that training may return."""
    require(value in get_args(Reply), "reply", value, f"one of {', '.join(get_args(Reply))}")


def dense_update(
    layout: Layout, model: Mapping[str, Tensor], arrays: Mapping[str, Array], reply: Reply
) -> tuple[Tensor, dict[str, Tensor]]:
    """Read the update and the uncompressed buffers from a dense reply's ``arrays``, given the received ``model`` w_t.

    Returns
    -------
    x : Tensor, shape (d,), working precision
        w_t - w_local, or the update as replied.
    buffers : dict of str to Tensor
        The client's new values of the arrays that travel uncompressed.

    Raises
    ------
    ConfigurationError
        If names or shapes differ from the model's.
    """
    check_names(layout, arrays)
    x = torch.empty(layout.dim, dtype=layout.working_dtype, device="cpu")
    for slot in layout.compressed:
        before, after = before_and_after(as_view(model[slot.name]), arrays[slot.name], slot, reply)
        write_update(x.numpy()[slot.start : slot.stop], before, after, reply)
    return x, {slot.name: wire.read_dense(replied_array(arrays[slot.name], slot)) for slot in layout.uncompressed}


def check_names(layout: Layout, names: Collection[str], *, partial: bool = False) -> None:
    """Raise `ConfigurationError` unless ``names`` are exactly the model's array names; if ``partial``, a non-empty subset."""
    unknown = set(names) - layout.names
    if names and not unknown and (partial or len(names) == len(layout.names)):
        return
    if wire.MODEL_ARRAY in names:
        raise ConfigurationError("the reply must hold the model's arrays, but it is packed already: list the mod once")
    expected = layout.order
    if not unknown:
        remedy = "drop local layers from initial_arrays, or set robustcomp.partial = true" if names else "send those trained"
    elif layout.names.issubset(names) or (partial and not layout.names.isdisjoint(names)):
        expected = tuple(name for name in layout.order if name in names)
        remedy = "add the others to initial_arrays, or send them in a record of their own"
    else:
        remedy = "keep the names of initial_arrays, which the model inside DataParallel or torch.compile has"
    some = "some of " if partial else ""
    raise ConfigurationError(
        f"the reply must hold {some}the model's arrays, but it {array_differences(expected, names)}: {remedy}"
    )


def before_and_after(received: Values, replied: Array, slot: Slot, reply: Reply) -> tuple[Values, Values]:
    """Return the values of one array that the app has trained from, and those of its reply."""
    after = replied_values(replied, slot)
    if reply == "update":
        return received, after
    return as_loaded(received, after), after


def write_update(out: Values, before: Values, after: Values, reply: Reply) -> None:
    """Write one array's update to ``out``: before - after, or ``after`` itself if the app replies with updates.

    With weights, an unchanged array or an unchanged infinite entry gives 0, not NaN.
    """
    out = out.reshape(before.shape)
    if reply == "update":
        out[...] = after
    elif same_values(before, after):
        out[...] = 0
    else:
        _subtract(out, before, after)


@np.errstate(invalid="raise", over="ignore")
def _subtract(out: Values, before: Values, after: Values) -> None:
    try:
        np.subtract(before, after, out=out, dtype=out.dtype)
    except FloatingPointError:  # inf - inf; numpy raises after it has written all entries
        with np.errstate(invalid="ignore"):
            out[before == after] = 0


def replied_values(array: Array, slot: Slot) -> Values:
    """Read a replied array in the dtype of the model's array ``slot``; raise for a wrong shape or a lossy integer cast."""
    try:
        if slot.app_dtype is None:
            return _cast(npy.read_any(array, slot.sides), slot.dtype_name)
        return to_floats(_cast(npy.read_any(array, app_shape(slot.sides, slot.app_dtype)), slot.app_dtype))
    except WireError as error:
        raise ConfigurationError(f"the reply does not fit the model: array {slot.name!r}: {error}") from error


def _cast(stored: npy.Stored, dtype: str) -> Values:
    """Return an array's values in ``dtype``; `WireError` if that would drop imaginary parts, or change integers' values."""
    if stored.dtype == dtype:
        return stored.view
    values = stored.values
    if dtype in COMPLEX or not np.iscomplexobj(values):
        cast = narrowed(values, dtype)
        if dtype not in INTEGERS or np.array_equal(rounded(cast, stored.dtype), values):
            return cast
    raise WireError(f"dtype must be {dtype}, got {stored.dtype}: give it the same dtype in initial_arrays")


def replied_array(array: Array, slot: Slot) -> Array:
    """Return a replied array as a dense Array in the dtype of the model's array ``slot``; raise if it does not fit."""
    return npy.write(npy.Stored.of(replied_values(array, slot), slot.dtype_name))


def read_exact(layout: Layout, model: npy.DenseModel, arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return the replied arrays that must be sent uncompressed, although the configuration would compress them.

    These are the model's `Roles.buffers`, except the open ranges that have stayed open.
    """

    def leaves_infinity(slot: Slot) -> bool:
        return not np.array_equal(np.isfinite(model.views[slot.name]), np.isfinite(replied_values(arrays[slot.name], slot)))

    roles = model.roles
    replied = (slot for slot in layout.compressed if slot.name in roles.buffers and slot.name in arrays)
    return {s.name: replied_array(arrays[s.name], s) for s in replied if s.name in roles.statistics or leaves_infinity(s)}


def tied_arrays(layout: Layout, model: Mapping[str, Values], arrays: Mapping[str, Array]) -> dict[str, str]:
    """Detect tied weights; return {name of an array: name of the earlier array that it is tied to}.

    Two arrays are tied if training changed them and they are equal both before and after. Equality before training proves
    nothing: cloned layers and target networks start equal, too.
    """
    if len(set(map(wire.last_bytes, arrays.values()))) == len(arrays):
        return {}
    sources: dict[tuple[tuple[int, ...], str, bytes], list[str]] = {}
    tied = {}
    for slot in layout.compressed:
        if slot.name not in arrays:
            continue
        array = arrays[slot.name]
        candidates = sources.setdefault((slot.sides, slot.dtype_name, wire.last_bytes(array)), [])
        source = next((other for other in candidates if wire.same_bytes(arrays[other], array)), None)
        if source is None:
            candidates.append(slot.name)
        elif not same_values(before := model[slot.name], replied_values(array, slot)) and same_values(before, model[source]):
            tied[slot.name] = source
    return tied


def check_finite_update(slots: Sequence[Slot], x: Values) -> None:
    """Raise `ConfigurationError`, naming the array, if the update x of these consecutive arrays has a NaN or an infinity."""
    first = slots[0].start
    for slot in slots:
        if not np.isfinite(x[slot.start - first : slot.stop - first]).all():
            why = "perhaps the training diverged, or the learning rate is too high"
            raise ConfigurationError(f"array {slot.name!r} of the reply must be finite, got NaN or inf: {why}") from None


def with_update(layout: Layout, model: Mapping[str, Tensor], x: Tensor, aside: dict[str, Tensor], reply: Reply) -> ArrayRecord:
    """Build a dense reply from the update x and the uncompressed buffers ``aside``; the inverse of `dense_update`."""
    flat = x if reply == "update" else layout.flatten(model).sub_(x)
    return wire.for_app(wire.to_arrays(layout.join(flat, aside)), layout.app_dtypes)


def packed_names(arrays: ArrayRecord, layout: Layout) -> list[str]:
    """Return the names of a reply's Arrays that hold the compressed update; an empty list if the reply is uncompressed.

    A bfloat16 model that was sent per array by the identity codec looks like a dense reply and is taken for one.
    """
    if wire.MODEL_ARRAY in arrays:
        return [wire.MODEL_ARRAY]
    names = [slot.name for slot in layout.compressed if slot.name in arrays]
    return names if any(wire.is_packed(arrays[name]) for name in names) else []


def packed_payloads(arrays: ArrayRecord, names: Sequence[str], layout: Layout) -> list[tuple[Compressor, Payload]]:
    """Return the compressor and payload of each of a reply's named Arrays.

    The returned compressors are wrapped so that recompressing leaves all-zero arrays and rows zero; every server accepts that.
    """
    packed = []
    for name in names:
        compressor, payload = wire.unpack_trusted(arrays[name], layout.shapes)
        reader = keeping_zeros(compressor, layout.shapes, reading=True)
        packed.append(
            (reader, payload if reader.plain is None or is_instance(compressor, "NonZeros") else reader.adopted(payload))
        )
    return packed


def packed_update(packed: Sequence[tuple[Compressor, Payload]]) -> Tensor:
    """Decompress the `packed_payloads` of a reply into the flat update, shape (d,), in working precision."""
    parts = [c.decompress(p).reshape(-1).to(working_dtype(p.dtype)) for c, p in packed]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def is_non_zero(update: Values) -> bool:
    """Whether an array's update has an entry other than zero."""
    return bool(np.count_nonzero(update.reshape(-1)[:SMALL_ARRAY]) or update.any())  # the first entries settle most


@dataclass(frozen=True)
class Moved:
    """The arrays of a model whose update is not zero.

    Attributes
    ----------
    layout : Layout
        That of the whole model.
    slots : dict of str to Slot
        The arrays that have moved, by name.
    values : callable
        Returns an array's values before and after training. If the app replies with an update, both are those before.
    masked : collection of str
        The arrays with zeros that the app's strategy will see. It may leave those out of its mean, but not their noise.
    """

    layout: Layout
    slots: dict[str, Slot]
    values: Callable[[Slot], tuple[Values, Values]]
    masked: Collection[str] = ()

    def large(self) -> Iterator[tuple[str, Values, Values]]:
        """Yield the name of each array that could be quantised, with its values before and after training."""
        return ((name, *self.values(slot)) for name, slot in self.slots.items() if slot.stop - slot.start > SMALL_ARRAY)

    def unquantised(self, bits: int) -> set[str]:
        """Return the names of the arrays to send unquantised: small ones, and those that the noise of ``bits`` could ruin."""
        shapes = {slot.name: slot.sides for slot in self.layout.compressed}
        sums = moving_sums({name: shapes[name] for name in self.slots}, self._values_of, bits)

        def fragile(name: str) -> Fragility:
            return Fragility.ENTRIES if name in sums else fragility(*self._values_of(name), bits)

        drowned = {name for name in self.masked if zeros_drown_steps(*self._values_of(name), bits)}
        return unquantised_arrays(shapes, self.slots, fragile) | drowned | replaced_arrays(self.large())

    def _values_of(self, name: str) -> tuple[Values, Values]:
        return self.values(self.slots[name])

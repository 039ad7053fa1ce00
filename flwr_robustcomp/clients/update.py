"""The vector x = w_t - w_local inside a client's reply: reading it, and writing another in its place."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt
import torch
from flwr.app import Array, ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Compressor, NonZeros, Payload, keeping_zeros, working_dtype
from flwr_robustcomp.compressors.coding.values import is_finite
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.packing.buffers import same_values, statistics_of
from flwr_robustcomp.packing.layout import Layout, Slot

__all__ = [
    "Reply",
    "check_finite_update",
    "check_names",
    "check_reply",
    "dense_update",
    "missing_entries",
    "packed_names",
    "packed_update",
    "read_aside",
    "read_exact",
    "read_update",
    "replied_values",
    "tied_arrays",
    "with_update",
]

Reply = Literal["weights", "update"]
"""What the training function replies with: its new weights w_local, or the update x itself (a gradient, say)."""


def check_reply(value: str) -> None:
    """Raise unless ``value`` is a `Reply`."""
    require(value in get_args(Reply), "reply", value, f"one of {', '.join(get_args(Reply))}")


def dense_update(
    layout: Layout, model: Mapping[str, Tensor], arrays: Mapping[str, Array], reply: Reply
) -> tuple[Tensor, dict[str, Tensor]]:
    """Read x and the uncompressed arrays from a dense reply.

    Parameters
    ----------
    layout : Layout
        Of the model.
    model : mapping of str to Tensor
        w_t, as it was received.
    arrays : mapping of str to Array
        The training function's reply.
    reply : {"weights", "update"}
        What it holds.

    Returns
    -------
    x : Tensor, shape (d,), working precision
        w_t - w_local, or the update as replied.
    aside : dict of str to Tensor
        The arrays that travel uncompressed: the client's new values.

    Raises
    ------
    ConfigurationError
        If names or shapes differ from the model's.
    """
    check_names(layout, arrays)
    return read_update(layout, layout.compressed, model, arrays, reply), read_aside(layout, model, arrays)


def check_names(layout: Layout, names: Collection[str], *, partial: bool = False) -> None:
    """Raise `ConfigurationError` unless a reply holds the model's arrays, or where it may be partial at least one of them."""
    if names and not partial and layout.names > set(names):
        missing = [name for name in layout.order if name not in names]
        raise ConfigurationError(
            f"the reply must hold the model's arrays, and lacks {len(missing)}, such as {missing[0]!r}: "
            "drop local layers from initial_arrays, or set robustcomp.partial = true"
        )
    if not (names and layout.names.issuperset(names) if partial else layout.names == set(names)):
        some = "some of " if partial else ""
        hint = ", which is packed already: list the mod once" if wire.MODEL_ARRAY in names else ""
        raise ConfigurationError(
            f"the reply must hold {some}the model's arrays {sorted(layout.order)}, got {sorted(names)}{hint}"
        )


def read_update(
    layout: Layout,
    slots: Sequence[Slot],
    model: Mapping[str, Tensor],
    arrays: Mapping[str, Array],
    reply: Reply,
    *,
    out: Tensor | None = None,
) -> Tensor:
    """Read x of neighbouring arrays, in working precision, as a new vector or into ``out``; zero where an array is missing."""
    first = slots[0].start
    x = torch.empty(slots[-1].stop - first, dtype=layout.working_dtype) if out is None else out
    entries = x.numpy()
    for slot in slots:
        part = entries[slot.start - first : slot.stop - first].reshape(slot.shape)
        if slot.name not in arrays:
            part[...] = 0
            continue
        replied = replied_values(arrays[slot.name], slot)
        if reply == "update":
            part[...] = replied
        else:
            _subtract(model[slot.name].to(x.dtype).numpy(), replied, part)
    return x


def _subtract(before: npt.NDArray[Any], after: npt.NDArray[Any], out: npt.NDArray[Any]) -> None:
    """Write before - after in one pass over memory; an unchanged NaN or infinity gives zero."""
    if same_values(before, after):
        out[...] = 0
        return
    try:
        with np.errstate(invalid="raise", over="ignore"):
            np.subtract(before, after, out=out)
    except FloatingPointError:  # inf - inf; numpy raises after it has written all entries
        out[before == after] = 0


def replied_values(array: Array, slot: Slot) -> npt.NDArray[Any]:
    """Read a floating array of the reply, without a copy where it has the model's dtype."""
    try:
        return wire.dense_values(array, tuple(slot.shape), slot.dtype)
    except WireError:
        return _converted(array, slot).to(working_dtype(slot.dtype)).numpy()


def _converted(array: Array, slot: Slot) -> Tensor:
    """Read an array of the reply in the model's dtype. Floating precision may be lost, but no integer may change."""
    with _naming(slot):
        tensor = wire.read_dense(array, tuple(slot.shape))
        if tensor.dtype == slot.dtype:
            return tensor
        if not tensor.is_complex():
            converted = tensor.to(slot.dtype)
            if slot.dtype.is_floating_point or torch.equal(converted.to(tensor.dtype), tensor):
                return converted
        raise WireError(f"dtype must be {slot.dtype}, got {tensor.dtype}: give it the same dtype in initial_arrays")


def read_aside(layout: Layout, model: Mapping[str, Tensor], arrays: Mapping[str, Array]) -> dict[str, Tensor]:
    """Read the arrays that travel uncompressed; one that is missing is unchanged."""
    return {s.name: _converted(arrays[s.name], s) if s.name in arrays else model[s.name] for s in layout.uncompressed}


def read_exact(layout: Layout, model: Mapping[str, Tensor], arrays: Mapping[str, Array]) -> dict[str, Tensor]:
    """Read the new values of the compressed arrays that must arrive exactly.

    These are running statistics, and arrays that start at infinity and then change, as the range of a quantisation observer
    does: no difference can express that.
    """
    statistics, exact = statistics_of(model), {}
    for slot in layout.compressed:
        before = model[slot.name]
        if slot.name not in arrays:
            continue
        if slot.name in statistics or (before.ndim <= 1 and not is_finite(before.reshape(-1))):
            after = _converted(arrays[slot.name], slot)
            if slot.name in statistics or not torch.equal(after.isfinite(), before.isfinite()):
                exact[slot.name] = after
    return exact


def tied_arrays(layout: Layout, model: Mapping[str, Tensor], arrays: Mapping[str, Array]) -> dict[str, str]:
    """Map each array to an earlier one that it equalled before training and still equals, where training changed them.

    Equality in the model alone proves nothing: cloned layers and target networks start equal, too.
    """

    def before(slot: Slot) -> npt.NDArray[Any]:
        return model[slot.name].to(working_dtype(slot.dtype)).numpy()

    sources: dict[tuple[torch.Size, torch.dtype, bytes], list[Slot]] = {}
    tied = {}
    for slot in layout.compressed:
        if slot.name not in arrays:
            continue
        array = arrays[slot.name]
        candidates = sources.setdefault((slot.shape, slot.dtype, wire.last_bytes(array)), [])
        source = next((other for other in candidates if wire.same_bytes(arrays[other.name], array)), None)
        if source is None:
            candidates.append(slot)
        elif not same_values(before(slot), replied_values(array, slot)) and same_values(before(slot), before(source)):
            tied[slot.name] = source.name
    return tied


@contextlib.contextmanager
def _naming(slot: Slot) -> Iterator[None]:
    """Say which array of the reply is at fault."""
    try:
        yield
    except WireError as error:
        raise ConfigurationError(f"the reply does not fit the model: array {slot.name!r}: {error}") from error


def check_finite_update(slots: Sequence[Slot], x: Tensor) -> None:
    """Raise `ConfigurationError` with the first of neighbouring arrays that has a NaN or an infinity in x, if one has."""
    first = slots[0].start
    for slot in slots:
        if not bool(torch.isfinite(x[slot.start - first : slot.stop - first]).all()):
            why = "perhaps the training diverged, or the learning rate is too high"
            raise ConfigurationError(f"array {slot.name!r} of the reply must be finite, got NaN or inf: {why}")


def missing_entries(slots: Sequence[Slot], names: Container[str]) -> Tensor:
    """Return which coordinates of neighbouring arrays a partial reply leaves out, as booleans."""
    first = slots[0].start
    missing = torch.zeros(slots[-1].stop - first, dtype=torch.bool)
    for slot in slots:
        missing[slot.start - first : slot.stop - first] = slot.name not in names
    return missing


def with_update(layout: Layout, model: dict[str, Tensor], x: Tensor, aside: dict[str, Tensor], reply: Reply) -> ArrayRecord:
    """Write a dense reply that holds x, the inverse of `dense_update`."""
    flat = x if reply == "update" else layout.flatten(model).sub_(x)
    return wire.to_arrays(layout.join(flat, aside))


def packed_names(arrays: ArrayRecord, layout: Layout) -> list[str]:
    """Return the names of the packed Arrays; none if the reply is dense.

    A bfloat16 model that was sent per array by the identity codec looks like a dense reply and is taken for one.
    """
    if wire.MODEL_ARRAY in arrays:
        return [wire.MODEL_ARRAY]
    names = [slot.name for slot in layout.compressed if slot.name in arrays]
    return names if any(wire.is_packed(arrays[name]) for name in names) else []


def packed_update(arrays: ArrayRecord, names: Sequence[str], layout: Layout) -> tuple[Tensor, list[tuple[Compressor, Payload]]]:
    """Read Q(x), shape (d,) in working precision, from the named, packed Arrays; and the compressor and payload of each.

    The compressor is one under which zeros can stay zero, for a server reads that from anybody.
    """
    packed = []
    for name in names:
        compressor, payload = wire.unpack_trusted(arrays[name], layout.shapes)
        reader = keeping_zeros(compressor, layout.shapes, reading=True)
        packed.append(
            (reader, payload if reader.plain is None or isinstance(compressor, NonZeros) else reader.adopted(payload))
        )
    return torch.cat([c.decompress(p).reshape(-1).to(working_dtype(p.dtype)) for c, p in packed]), packed

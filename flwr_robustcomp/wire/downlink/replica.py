"""The replica v: the copy of the model that server and nodes update identically, bit for bit.

Arrays are stored in the model's dtypes. Changes are decoded exactly and added elementwise in version order, so v does not
depend on the processor, BLAS or threads. A digest verifies each version.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import xxhash

from flwr_robustcomp.compressors import Arraywise, Payload
from flwr_robustcomp.compressors.coding.masks import Mask, read_zeros, write_zeros
from flwr_robustcomp.compressors.coding.values import (
    Values,
    as_tensor,
    as_view,
    combine,
    distance,
    is_finite,
    narrowed,
)
from flwr_robustcomp.compressors.packing.exact import (
    has_scattered_zeros,
    same_values,
)
from flwr_robustcomp.compressors.packing.padding import read_slices, untouched_slices, write_slices
from flwr_robustcomp.compressors.payload import dtype_name, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.kernels.library import each_array

if TYPE_CHECKING:
    from torch import Tensor


DIGEST_MARK = "x"
"""The first character of a `Replica.digest`."""


def fingerprint(tensor: Tensor) -> int:
    """Return a hash of an array's bytes, to notice that it has changed. It has 63 bits, and is at least 2**32."""
    return xxhash.xxh3_64_intdigest(_bytes_of(_kept(tensor))) >> 1 | 1 << 32


def _kept(tensor: Tensor) -> Values:
    return as_view(tensor if tensor.is_cpu and not tensor.requires_grad else tensor.detach().cpu())


def plus(old: Values, x: Values, zeros: bytes | None, untouched: bytes | None, out: Values | None = None) -> Values:
    """Return ``old + x`` in the dtype of ``old``, except where the masks of `Added` say. It overwrites ``out``, or else x."""
    x = np.asarray(narrowed(x, dtype_name(old.dtype)), order="C")
    total = combine(np.add, x, old, out=x if out is None else out)
    if untouched is not None:
        for axis, mask in read_slices(untouched, old.shape).items():
            total.swapaxes(0, axis)[mask] = old.swapaxes(0, axis)[mask]
    if zeros is not None:
        total[read_zeros(zeros, old)] = 0
    return total


@dataclass(frozen=True)
class Added:
    """A compressed difference that is added to one array of the replica.

    ``zeros`` is the mask of the places that are zero afterwards, if the array is pruned (`wire.zeros`). ``untouched`` is
    that of the columns and other slices that stay as they are, if there are any.
    """

    compressor: Arraywise
    payload: Payload
    zeros: bytes | None = None
    untouched: bytes | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return self.payload.shape

    def onto(self, old: Values, room: Values) -> Values:
        """Return ``old`` plus the decompressed difference, written to the ``room``."""
        return plus(old, self._decoded(room), self.zeros, self.untouched, room)

    def _decoded(self, room: Values) -> Values:
        dtype = dtype_name(room.dtype)
        if working_name(dtype) != dtype:
            return as_view(self.compressor.decompress(self.payload))
        from flwr_robustcomp.compressors.by_array import PackedArrays  # noqa: PLC0415 - it imports torch

        PackedArrays(self.compressor, [self.payload], (room.shape,)).decode(room.reshape(-1), index=0, array=0)
        return room


@dataclass(frozen=True)
class Replaced:
    """New values that overwrite one array of the replica; used for arrays that are small or must stay exact."""

    values: Values

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return self.values.shape


@dataclass(frozen=True)
class Rounded(Replaced):
    """The values of an array after some of its ``rows`` were rounded. They need not travel, as nodes can round their own."""

    rows: Mask


Part = Added | Replaced
"""What a change does to one array: add a compressed difference, or replace its values."""

Change = Mapping[str, Part]
"""The difference between consecutive versions of the replica, by array name; arrays left out are unchanged."""


class Advance(NamedTuple):
    """A change towards a model, the replica after it, and the l2 distance that is left between the two."""

    change: dict[str, Part]
    replica: Replica
    gap: float


@dataclass(frozen=True)
class Replica:
    """One immutable version of v, the copy of the model that server and nodes share."""

    version: int  # how many changes made it; 0 is the replica without arrays, which a node holds at first
    values: Mapping[str, Values]  # in the model's order and dtypes; not to be written to

    @classmethod
    def empty(cls) -> Replica:
        """Return version 0, which has no arrays."""
        return cls(0, {})

    @classmethod
    def of(cls, version: int, model: Mapping[str, Tensor]) -> Replica:
        """Wrap ``model`` as the given ``version``, without any loss."""
        return cls(version, {name: _kept(tensor) for name, tensor in model.items()})

    @property
    def arrays(self) -> Mapping[str, Tensor]:
        """The `values` as tensors, which share their memory."""
        return {name: as_tensor(values) for name, values in self.values.items()}

    def after(self, changed: Mapping[str, Values]) -> Replica:
        """Return the next version, with some arrays replaced; `WireError` if names, shapes or dtypes conflict."""
        for name, values in changed.items():
            known = self.values.get(name)
            if known is None and self.version:
                raise WireError(f"the replica has no array {name[:64]!r}")
            if known is not None and (known.shape, dtype_name(known.dtype)) != (values.shape, dtype_name(values.dtype)):
                has = f"{known.shape[:8]} of {known.dtype}"
                raise WireError(f"array {name[:64]!r} must be {has}, got {values.shape[:8]} of {values.dtype}")
        return Replica(self.version + 1, {**self.values, **changed})

    def towards(self, model: Mapping[str, Tensor], compressors: Mapping[str, Arraywise]) -> Advance:
        """Move towards a model with the same arrays, by compressed differences for those named in ``compressors``.

        The others are replaced, unless they are unchanged.
        """
        # Allocated here, the new arrays reuse the memory of earlier ones, whichever thread fills them (see `each_array`).
        rooms = {name: np.empty_like(_kept(model[name]), order="C") for name in compressors}

        def move(name: str) -> _Moved | None:
            aim = _kept(model[name])
            old = self.values[name]
            room = rooms.pop(name, None)
            if same_values(old, aim):
                return None
            if room is not None and (added := _added(aim, old, compressors[name], room)) is not None:
                return added
            values = aim.copy()
            return _Moved(Replaced(values), values)

        moved = {name: each for name, each in each_array(move, model).items() if each is not None}
        change = {name: each.part for name, each in moved.items()}
        replica = Replica(self.version + 1, {**self.values, **{name: each.values for name, each in moved.items()}})
        return Advance(change, replica, math.hypot(*(each.gap for each in moved.values())))

    @functools.cached_property
    def digest(self) -> str:
        """Hash of version and content, 16 characters. It detects corruption; only the server's word could be forged."""
        by_array = each_array(lambda name: xxhash.xxh3_64_digest(_bytes_of(self.values[name])), self.values)
        pieces = [str(self.version).encode(), *(self._label(name) + digest for name, digest in by_array.items())]
        return DIGEST_MARK + xxhash.xxh3_64_hexdigest(b"".join(pieces))[1:]

    def _label(self, name: str) -> bytes:
        values = self.values[name]
        return f"\0{name}\0torch.{dtype_name(values.dtype)}\0{values.shape}\0".encode()  # the prefix is in the format


def _bytes_of(values: Values) -> memoryview:
    return memoryview(values.ravel().view(np.uint8))  # type: ignore[arg-type]  # as numpy is typed


class _Moved(NamedTuple):
    """An `Advance` of one array."""

    part: Part
    values: Values
    gap: float = 0.0


def _added(aim: Values, old: Values, compressor: Arraywise, room: Values) -> _Moved | None:
    """Move an array by its compressed difference to the ``aim``, within the ``room``; None if that would not be finite."""
    x = as_tensor(combine(np.subtract, aim, old, out=room))
    try:
        payload = compressor.compress(x)
    except ValueError:  # a test beforehand would take one more pass
        if is_finite(x.reshape(-1)):
            raise
        return None
    zeros = write_zeros(old, aim) if has_scattered_zeros(old, aim) else None
    slices = untouched_slices(old, aim)
    added = Added(compressor, payload, zeros, write_slices(slices, old.shape) if slices else None)
    values = added.onto(old, room)
    gap = distance(aim, values)
    if math.isfinite(gap) or np.isfinite(values).all():
        return _Moved(added, values, gap)
    return None

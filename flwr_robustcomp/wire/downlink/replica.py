"""The replica v: the copy of the model that server and nodes update identically, bit for bit.

An array is stored in the model's dtype. Only the compressors of other downlinks give a half type values that it cannot hold,
and such an array is stored as float32. Changes are decoded exactly and added elementwise in version order, so v does not depend
on the processor, BLAS or threads. A digest verifies each version.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import xxhash

from flwr_robustcomp.compressors import Arraywise, Compressor, Payload
from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.coding.values import (
    Values,
    as_tensor,
    as_view,
    bands,
    combine,
    distance,
    is_finite,
    narrowed,
    widened,
)
from flwr_robustcomp.compressors.coding.zeros import read_zeros, write_zeros
from flwr_robustcomp.compressors.packing.exact import (
    Fragility,
    fragility,
    has_scattered_zeros,
    is_mask,
    same_values,
    statistics_of,
    unquantised_arrays,
)
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name, torch_dtype, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.kernels.library import each_array

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "Added",
    "Advance",
    "Change",
    "Part",
    "Replaced",
    "Replica",
    "Rounded",
    "change_to",
    "compact",
    "fingerprint",
    "for_each_array",
    "is_fast",
    "lossy_arrays",
    "packed_sizes",
    "plus",
]

_FAST = "x"
"""The first character of a `Replica.fast_digest`, which is no hexadecimal digit."""


def is_fast(digest: str) -> bool:
    """Whether a digest is a `Replica.fast_digest`."""
    return digest.startswith(_FAST)


def fingerprint(tensor: Tensor) -> int:
    """Return a hash of an array's bytes, to notice that it has changed. It has 63 bits, and is at least 2**32."""
    return xxhash.xxh3_64_intdigest(_bytes_of(_kept(tensor))) >> 1 | 1 << 32


def compact(values: Values, dtype: str) -> Values:
    """Return an array as the replica stores it: in the model's ``dtype``, unless that would change a bit of its values."""
    narrow = narrowed(values, dtype)
    if narrow is values or np.array_equal(widened(narrow).view(np.uint32), values.view(np.uint32)):
        return narrow
    return values


def _kept(tensor: Tensor) -> Values:
    return as_view(tensor if tensor.is_cpu and not tensor.requires_grad else tensor.detach().cpu())


def _is_compressible(tensor: Tensor) -> bool:
    return dtype_name(tensor.dtype) in DTYPE_NAMES


def plus(old: Values | None, x: Values, dtype: str, mask: bytes | None = None, out: Values | None = None) -> Values:
    """Return ``old + x`` (``x`` if ``old`` is None), rounded to the model's precision ``dtype``. May overwrite ``x``.

    The result is zero where the ``mask`` says so. A sum is written to ``out``, if that is given.
    """
    x = np.asarray(narrowed(x, dtype), order="C")
    if old is None:
        return x
    total = combine(np.add, x, old, out=x if out is None else out)
    if mask is not None:
        total[read_zeros(mask, old)] = 0
    return total


@dataclass(frozen=True)
class Added:
    """A compressed difference to add to one array of the shared model copy; a missing array counts as zeros.

    ``zeros`` is the mask of the places that are zero afterwards, if the array is pruned (`wire.zeros`).
    """

    compressor: Compressor
    payload: Payload
    zeros: bytes | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return self.payload.shape

    @property
    def dtype(self) -> str:
        """The array's dtype in the model."""
        return dtype_name(self.payload.dtype)

    def onto(self, old: Values | None, room: Values | None = None) -> Values:
        """Return ``old`` (None for zeros) plus the decompressed difference. The result may be written to the ``room``."""
        x = self._decoded(room)
        if isinstance(self.compressor, Arraywise) or old is None:
            return plus(old, x, self.dtype, self.zeros, room)
        with np.errstate(over="ignore", invalid="ignore"):
            return compact(np.asarray(widened(old) + widened(x)), self.dtype)

    def _decoded(self, room: Values | None) -> Values:
        if room is None or type(self.compressor) is not Arraywise or working_name(self.dtype) != self.dtype:
            return as_view(self.compressor.decompress(self.payload))
        from flwr_robustcomp.compressors.by_array import PackedArrays  # noqa: PLC0415 - it imports torch

        PackedArrays(self.compressor, [self.payload], (self.shape,)).decode(room.reshape(-1), index=0, array=0)
        return room


@dataclass(frozen=True)
class Replaced:
    """New values that overwrite one array of the shared model copy; used for arrays that are small or must stay exact."""

    values: Values
    dtype: str

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return self.values.shape

    def onto(self, old: Values | None) -> Values:
        """Return the array's new values; its ``old`` values are ignored."""
        return compact(self.values, self.dtype)


@dataclass(frozen=True)
class Rounded(Replaced):
    """The values of an array after some of its ``rows`` were rounded. They need not travel, as nodes can round their own."""

    rows: Mask


Part = Added | Replaced
"""What a model diff does to one array: add a compressed difference, or replace its values."""

Change = Mapping[str, Part]
"""The difference between consecutive versions of the shared model copy, by array name; arrays left out are unchanged."""


class Advance(NamedTuple):
    """A change towards a model, the replica after it, and the l2 distance that is left between the two."""

    change: dict[str, Part]
    replica: Replica
    gap: float


@dataclass(frozen=True)
class Replica:
    """One immutable version of v, the copy of the model that server and nodes share."""

    version: int  # how many changes made it; 0 is the replica without arrays, which a node holds at first
    values: Mapping[str, Values]  # in the model's order, and `compact`; not to be written to
    dtypes: Mapping[str, str]  # of the model's arrays

    @classmethod
    def empty(cls) -> Replica:
        """Return version 0, which has no arrays."""
        return cls(0, {}, {})

    @classmethod
    def of(cls, version: int, model: Mapping[str, Tensor]) -> Replica:
        """Wrap ``model``, without any loss, as the given ``version`` of the model copy that server and nodes share."""
        values = {name: _kept(tensor) for name, tensor in model.items()}
        return cls(version, values, {name: dtype_name(tensor.dtype) for name, tensor in model.items()})

    @property
    def arrays(self) -> Mapping[str, Tensor]:
        """The `values` as tensors, which share their memory."""
        return {name: as_tensor(values) for name, values in self.values.items()}

    @property
    def size(self) -> int:
        """The size of this model copy in bytes, with half types as float32."""
        return sum(values.size * np.dtype(working_name(self.dtypes[name])).itemsize for name, values in self.values.items())

    def widened(self) -> Replica:
        """Return the same version with half types as float32, as the dense form of a replica has them."""
        return Replica(self.version, {name: widened(values) for name, values in self.values.items()}, self.dtypes)

    def after(self, change: Change) -> Replica:
        """Return the next version of this model copy, with a diff applied; `WireError` if names, shapes or dtypes conflict."""
        for name, part in change.items():
            known = self.values.get(name)
            if known is None and self.version:
                raise WireError(f"the replica has no array {name[:64]!r}")
            if known is not None and (tuple(known.shape), self.dtypes[name]) != (part.shape, part.dtype):
                has = f"{tuple(known.shape)[:8]} of {self.dtypes[name]}"
                raise WireError(f"array {name[:64]!r} must be {has}, got {part.shape[:8]} of {part.dtype}")
        return self._next(change, {name: part.onto(self.values.get(name)) for name, part in change.items()})

    def towards(self, model: Mapping[str, Tensor], compressors: Mapping[str, Compressor]) -> Advance:
        """Move towards a model with the same arrays, by compressed differences for those named in ``compressors``.

        The others are replaced, unless they are unchanged.
        """
        # Allocated here, the new arrays reuse the memory of earlier ones, whichever thread fills them (see `each_array`).
        rooms = {name: np.empty_like(_kept(model[name]), order="C") for name in compressors}

        def move(name: str) -> _Moved | None:
            return _moved(_kept(model[name]), self.values.get(name), compressors.get(name), rooms.pop(name, None))

        moved = {name: each for name, each in each_array(move, model).items() if each is not None}
        change = {name: each.part for name, each in moved.items()}
        replica = self._next(change, {name: each.values for name, each in moved.items()})
        return Advance(change, replica, math.hypot(*(each.gap for each in moved.values())))

    def _next(self, change: Change, changed: Mapping[str, Values]) -> Replica:
        dtypes = {**self.dtypes, **{name: part.dtype for name, part in change.items()}}
        return Replica(self.version + 1, {**self.values, **changed}, dtypes)

    def model(self) -> dict[str, Tensor]:
        """Return this model copy as tensors in the model's original dtypes."""
        return {name: tensor.to(torch_dtype(self.dtypes[name])) for name, tensor in self.arrays.items()}

    @functools.cached_property
    def fast_digest(self) -> str:
        """Hash of version and content, 16 characters. It detects corruption; only the server's word could be forged."""
        by_array = each_array(lambda name: xxhash.xxh3_64_digest(_bytes_of(self.values[name])), self.values)
        pieces = [str(self.version).encode(), *(self._label(name) + digest for name, digest in by_array.items())]
        return _FAST + xxhash.xxh3_64_hexdigest(b"".join(pieces))[1:]

    @functools.cached_property
    def digest(self) -> str:
        """The slower hash of the downlinks other than the default, 16 hexadecimal digits."""
        digest = hashlib.blake2b(digest_size=8)
        for piece in self._hashed():
            digest.update(piece)
        return digest.hexdigest()

    def _hashed(self) -> Iterator[bytes | memoryview]:
        yield str(self.version).encode()
        for name, values in self.values.items():
            yield self._label(name)
            for (band,) in bands(values):
                yield _bytes_of(widened(band))

    def _label(self, name: str) -> bytes:
        return f"\0{name}\0torch.{self.dtypes[name]}\0{self.values[name].shape}\0".encode()  # the prefix is in the format


def _bytes_of(values: Values) -> memoryview:
    return memoryview(values.ravel().view(np.uint8))  # type: ignore[arg-type]  # as numpy is typed


def change_to(
    model: Mapping[str, Tensor], replica: Replica, compressor: Compressor | None, uncompressed: Sequence[str]
) -> dict[str, Part]:
    """Return the change of `Replica.towards` with `for_each_array`, without holding the replica after it."""
    compressors = for_each_array(model, compressor, uncompressed)

    def part_for(name: str) -> Part | None:
        moved = _moved(_kept(model[name]), replica.values.get(name), compressors.get(name))
        return None if moved is None else moved.part

    return {name: part for name, part in each_array(part_for, model).items() if part is not None}


def for_each_array(
    model: Mapping[str, Tensor], compressor: Compressor | None, uncompressed: Sequence[str]
) -> dict[str, Compressor]:
    """Give one compressor, if any, to all arrays that are worth compressing and do not match ``uncompressed``."""
    return {} if compressor is None else dict.fromkeys(packed_sizes(model, compressor, uncompressed), compressor)


def packed_sizes(model: Mapping[str, Tensor], compressor: Compressor, uncompressed: Sequence[str]) -> dict[str, int]:
    """Return each array's compressed size in bytes. Omit arrays that are non-finite, must stay exact or would not shrink."""
    exact = _exact_arrays(model, model, uncompressed)
    floating = {name: x for name, x in model.items() if name not in exact and x.numel() and is_finite(x.detach().reshape(-1))}
    sizes = {name: compressor.encoded_size(x.numel(), x.dtype) for name, x in floating.items()}
    return {name: size for name, size in sizes.items() if size < model[name].nbytes}


def lossy_arrays(
    model: Mapping[str, Tensor],
    replica: Replica,
    uncompressed: Sequence[str],
    resting: Collection[str],
    bits: int = 2,
    decaying: Collection[str] = (),
) -> list[str]:
    """Return the names of the arrays that the default downlink may send as lossy diffs to the nodes' copy ``replica``.

    The others get no such diff: those in ``resting``, those that match a pattern in ``uncompressed``, small ones, and those
    that the noise of ``bits`` could ruin, which is taken for granted of the ``decaying`` ones.
    """
    shapes = {name: tuple(tensor.shape) for name, tensor in model.items() if _is_compressible(tensor)}

    def fragile(name: str) -> Fragility:
        if name in decaying:
            return Fragility.ENTRIES
        before, after = replica.values[name], _kept(model[name])
        verdict = fragility(before, after, bits)
        if verdict and not (before.any() or after.any()):  # a layer that begins at zero says nothing of others of its shape
            return Fragility.NONE
        return verdict

    moved = shapes.keys() - resting
    large = moved - unquantised_arrays(shapes, moved, lambda _: Fragility.NONE)
    if not large:
        return []
    verdicts = each_array(fragile, {name: model[name] for name in shapes if name in large})
    lossy = large - unquantised_arrays(shapes, moved, verdicts.__getitem__)
    lossy -= _exact_arrays(lossy, model, uncompressed)
    return [name for name in shapes if name in lossy]


def _exact_arrays(names: Collection[str], model: Mapping[str, Tensor], uncompressed: Sequence[str]) -> set[str]:
    """Return those of a model's ``names`` whose arrays the server sends exactly.

    These are non-floating arrays, and those that match a pattern in ``uncompressed``. If there is any pattern, running
    statistics and masks are included too.
    """
    exact = {name for name in names if not _is_compressible(model[name]) or any(fnmatchcase(name, p) for p in uncompressed)}
    if uncompressed:
        exact |= statistics_of(model).intersection(names)
        exact |= {name for name in names if name not in exact and is_mask(model[name])}
    return exact


class _Moved(NamedTuple):
    """An `Advance` of one array."""

    part: Part
    values: Values
    gap: float = 0.0


def _moved(aim: Values, old: Values | None, compressor: Compressor | None, room: Values | None = None) -> _Moved | None:
    """Move an array's ``old`` values towards the ``aim``; None if they are there. The ``room`` is an array to work in."""
    if old is not None and same_values(old, aim):
        return None
    if compressor is not None and (added := _packed(aim, old, compressor, room)) is not None:
        values = added.onto(old, room)
        gap = distance(aim, values)
        is_surely_finite = math.isfinite(gap) and values.dtype == aim.dtype
        if is_surely_finite or np.isfinite(narrowed(values, added.dtype)).all():
            return _Moved(added, values, gap)
    values = aim.copy()
    return _Moved(Replaced(values, dtype_name(aim.dtype)), values)


def _packed(aim: Values, old: Values | None, compressor: Compressor, room: Values | None) -> Added | None:
    """Compress ``aim - old``; return None if that difference is not finite."""
    difference = aim
    if old is not None:
        difference = combine(np.subtract, aim, old, out=np.empty(aim.shape, aim.dtype) if room is None else room)
    x = as_tensor(difference)
    try:
        payload = compressor.compress(x)
    except ValueError:  # a test beforehand would take one more pass
        if is_finite(x.reshape(-1)):
            raise
        return None
    if isinstance(compressor, Arraywise) and old is not None and has_scattered_zeros(old, aim):
        return Added(compressor, payload, write_zeros(old, aim))
    return Added(compressor, payload)

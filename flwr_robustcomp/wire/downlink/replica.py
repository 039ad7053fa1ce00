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
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

import numpy as np
import xxhash

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Arraywise, Compressor, Payload
from flwr_robustcomp.compressors.coding.values import (
    Values,
    as_tensor,
    as_view,
    bands,
    differences,
    is_finite,
    narrowed,
    numpy_dtype,
    values_in_bytes,
    widened,
)
from flwr_robustcomp.compressors.coding.zeros import read_zeros, write_zeros
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.exact import (
    has_scattered_zeros,
    is_fragile,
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
    "Change",
    "Part",
    "Replaced",
    "Replica",
    "change_of",
    "change_to",
    "compact",
    "fingerprint",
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
    return xxhash.xxh3_64_intdigest(values_in_bytes(tensor.reshape(-1))) >> 1 | 1 << 32


def compact(values: Values, dtype: str) -> Values:
    """Return an array as the replica stores it: in the model's ``dtype``, unless that would change a bit of its values."""
    narrow = narrowed(values, dtype)
    if narrow is values or np.array_equal(widened(narrow).view(np.uint32), values.view(np.uint32)):
        return narrow
    return values


def _kept(tensor: Tensor) -> Values:
    return as_view(tensor.detach().cpu())


def _is_compressible(tensor: Tensor) -> bool:
    return dtype_name(tensor.dtype) in DTYPE_NAMES


def plus(old: Values | None, x: Values, dtype: str, mask: bytes | None = None) -> Values:
    """Return ``old + x`` (``x`` if ``old`` is None), rounded to the model's precision ``dtype``. May overwrite ``x``.

    The result is zero where the ``mask`` says so.
    """
    x = np.asarray(narrowed(x, dtype), order="C")
    if old is None:
        return x
    with np.errstate(over="ignore", invalid="ignore"):
        for out, old_band in bands(x, old):
            total = widened(out)
            total += widened(old_band)
            out[:] = narrowed(total, dtype)
    if mask is not None:
        x[read_zeros(mask, old)] = 0
    return x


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

    def onto(self, old: Values | None) -> Values:
        """Return ``old`` (None for zeros) plus the decompressed difference."""
        x = as_view(self.compressor.decompress(self.payload))
        if isinstance(self.compressor, Arraywise) or old is None:
            return plus(old, x, self.dtype, self.zeros)
        with np.errstate(over="ignore", invalid="ignore"):
            return compact(np.asarray(widened(old) + widened(x)), self.dtype)


@dataclass(frozen=True)
class Replaced:
    """New values that overwrite one array of the shared model copy; used for arrays that are small or must stay exact."""

    values: Values
    dtype: str
    kind: int | None = None  # a `wire.rounded.Kind`; None to send the values dense

    @classmethod
    def by(cls, tensor: Tensor) -> Replaced:
        """Return a replacement whose new values are a copy of ``tensor``."""
        return cls(_kept(tensor).copy(), dtype_name(tensor.dtype))

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return self.values.shape

    def onto(self, old: Values | None) -> Values:
        """Return the array's new values; its ``old`` values are ignored."""
        return compact(self.values, self.dtype)


Part = Added | Replaced
"""What a model diff does to one array: add a compressed difference, or replace its values."""

Change = Mapping[str, Part]
"""The difference between consecutive versions of the shared model copy, by array name; arrays left out are unchanged."""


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

    @functools.cached_property
    def arrays(self) -> Mapping[str, Tensor]:
        """The `values` as tensors, which share their memory."""
        return {name: as_tensor(values) for name, values in self.values.items()}

    @functools.cached_property
    def peaks(self) -> Mapping[str, float]:
        """The largest magnitude in each floating array."""
        floating = {name: tensor for name, tensor in self.arrays.items() if tensor.is_floating_point()}
        return each_array(lambda name: vector_norm(floating[name], math.inf), floating)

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
        values = {**self.values, **{name: part.onto(self.values.get(name)) for name, part in change.items()}}
        return Replica(self.version + 1, values, {**self.dtypes, **{name: part.dtype for name, part in change.items()}})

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


def change_of(model: Mapping[str, Tensor], replica: Replica, compressors: Mapping[str, Compressor]) -> dict[str, Part]:
    """Return the diff, by array name, that moves the shared model copy ``replica`` towards ``model``.

    Unchanged arrays are omitted. Arrays named in ``compressors`` get a compressed difference, and the others are replaced.
    """

    def part_for(name: str) -> Part | None:
        tensor = model[name].detach()
        if name in replica.values and same_values(replica.values[name], _kept(tensor)):
            return None
        added = None
        if name in compressors:
            added = _packed(tensor, replica.arrays.get(name), peaks.get(name, 0.0), compressors[name])
        return added or Replaced.by(tensor)

    peaks = replica.peaks if compressors else {}
    return {name: part for name, part in each_array(part_for, model).items() if part is not None}


def change_to(
    model: Mapping[str, Tensor], replica: Replica, compressor: Compressor | None, uncompressed: Sequence[str]
) -> dict[str, Part]:
    """Return the diff that moves the shared model copy ``replica`` towards ``model``, with one compressor for all arrays.

    Arrays that are not worth compressing or match ``uncompressed`` are sent exactly; so are all if ``compressor`` is None.
    """
    lossy = {} if compressor is None else dict.fromkeys(packed_sizes(model, compressor, uncompressed), compressor)
    return change_of(model, replica, lossy)


def packed_sizes(model: Mapping[str, Tensor], compressor: Compressor, uncompressed: Sequence[str]) -> dict[str, int]:
    """Return each array's compressed size in bytes. Omit arrays that are non-finite, must stay exact or would not shrink."""
    exact = _exact_arrays(model, uncompressed)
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

    def fragile(name: str) -> bool:  # a layer that begins at zero says nothing of the others of its shape
        before, after = replica.values[name], _kept(model[name])
        return name in decaying or (is_fragile(before, after, bits) and bool(before.any() or after.any()))

    exact = unquantised_arrays(shapes, shapes.keys() - resting, fragile).union(resting, _exact_arrays(model, uncompressed))
    return [name for name in shapes if name not in exact]


def _exact_arrays(model: Mapping[str, Tensor], uncompressed: Sequence[str]) -> set[str]:
    """Return the names of the arrays that the server sends exactly.

    These are non-floating arrays, and those that match a pattern in ``uncompressed``. If there is any pattern, running
    statistics and masks are included too.
    """
    exact = {name for name, x in model.items() if not _is_compressible(x) or any(fnmatchcase(name, p) for p in uncompressed)}
    if uncompressed:
        exact |= statistics_of(model) | {name for name, x in model.items() if name not in exact and is_mask(x)}
    return exact


def _minus(tensor: Tensor, old: Tensor) -> Tensor:
    """Return the difference in the dtype of the first."""
    dtype = dtype_name(tensor.dtype)
    x = np.empty(tensor.shape, numpy_dtype(dtype))
    for (out,), difference in zip(bands(x), differences(tensor, old), strict=True):
        out[:] = narrowed(difference, dtype)
    return as_tensor(x)


def _packed(tensor: Tensor, old: Tensor | None, old_peak: float, compressor: Compressor) -> Added | None:
    """Compress ``tensor - old``; return None if the difference or the updated array would not be finite."""
    dtype = tensor.dtype
    x = tensor if old is None else _minus(tensor, old)
    if not is_finite(x.reshape(-1)):
        return None
    added = Added(compressor, compressor.compress(x))
    if isinstance(compressor, Arraywise) and old is not None:  # the payload's norm rules out overflow without decoding
        if has_scattered_zeros(as_view(old), _kept(tensor)):
            added = replace(added, zeros=write_zeros(as_view(old), _kept(tensor)))
        if compressor.norm(added.payload) + old_peak < torch.finfo(dtype).max / 2:
            return added
    return added if np.isfinite(narrowed(added.onto(None if old is None else as_view(old)), added.dtype)).all() else None

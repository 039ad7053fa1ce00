"""The replica v: the copy of the model that server and nodes update identically, bit for bit.

Arrays are stored in working precision (float32 for half types). Changes are decoded exactly and added elementwise in version
order, so v does not depend on the processor, BLAS or threads. `Replica.digest` verifies each version.
"""

from __future__ import annotations

import functools
import hashlib
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

import numpy as np

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Arraywise, Compressor, Payload, vector_norm
from flwr_robustcomp.compressors.coding.values import Values, as_numpy, as_tensor, is_finite, rounded
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name, torch_dtype, working_dtype, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.packing.buffers import is_mask, same_values, statistics_of
from flwr_robustcomp.packing.spared import is_fragile, spared_arrays

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Added", "Change", "Part", "Replaced", "Replica", "change_of", "change_to", "lossy_arrays", "packed_sizes", "plus"]


def _kept(tensor: Tensor) -> Values:
    """Convert a model tensor to a NumPy array of the same dtype, except that half types become float32."""
    return tensor.detach().cpu().to(torch_dtype(working_name(dtype_name(tensor.dtype)))).numpy()


def _is_compressible(tensor: Tensor) -> bool:
    return dtype_name(tensor.dtype) in DTYPE_NAMES


def plus(old: Values | None, x: Values, dtype: str) -> Values:
    """Return ``old + x`` (``x`` if ``old`` is None), rounded to the model's precision ``dtype``. May overwrite ``x``."""
    x = rounded(x, dtype).astype(x.dtype, copy=False)
    if old is not None:
        with np.errstate(over="ignore", invalid="ignore"):
            x += old
    return rounded(x, dtype).astype(x.dtype, copy=False)


@dataclass(frozen=True)
class Added:
    """A compressed difference to add to one array of the shared model copy; a missing array counts as zeros."""

    compressor: Compressor
    payload: Payload

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return self.payload.shape

    @property
    def dtype(self) -> str:
        """The array's dtype in the model."""
        return dtype_name(self.payload.dtype)

    def onto(self, old: Values | None) -> Values:
        """Return ``old`` (None for zeros) plus the decompressed difference; float32 if the model uses a half type."""
        x = as_numpy(self.compressor.decompress(self.payload))
        if isinstance(self.compressor, Arraywise):
            return plus(old, x, self.dtype)
        with np.errstate(over="ignore", invalid="ignore"):
            return x if old is None else np.asarray(old + x)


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
        """Return the array's new values, with half types widened to float32; its ``old`` values are ignored."""
        return self.values.astype(working_name(self.dtype), copy=False)


Part = Added | Replaced
"""What a model diff does to one array: add a compressed difference, or replace its values."""

Change = Mapping[str, Part]
"""The difference between consecutive versions of the shared model copy, by array name; arrays left out are unchanged."""


@dataclass(frozen=True)
class Replica:
    """One immutable version of v, the copy of the model that server and nodes share."""

    version: int  # how many changes made it; 0 is the replica without arrays, which a node holds at first
    values: Mapping[str, Values]  # in the model's order, and in working precision; not to be written to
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
        """The arrays of this model copy as tensors, by name, in working precision (float32 for half types)."""
        return {name: as_tensor(values) for name, values in self.values.items()}

    @property
    def size(self) -> int:
        """The size of this model copy in bytes, as stored (float32 for half types)."""
        return sum(values.nbytes for values in self.values.values())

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
    def digest(self) -> str:
        """Hash of version and content, 16 hexadecimal digits."""
        digest = hashlib.blake2b(digest_size=8)
        for piece in self._hashed():
            digest.update(piece)
        return digest.hexdigest()

    @functools.cached_property
    def checksum(self) -> int:
        """CRC-32 of version and content. It is much faster than `digest`, and detects corruption but not forgery."""
        return functools.reduce(lambda crc, piece: zlib.crc32(piece, crc), self._hashed(), 0)

    def _hashed(self) -> Iterator[bytes | memoryview]:
        yield str(self.version).encode()
        for name, values in self.values.items():
            yield f"\0{name}\0torch.{self.dtypes[name]}\0{values.shape}\0".encode()  # the prefix is in the format
            yield memoryview(values.ravel().view(np.uint8))  # type: ignore[arg-type]  # as numpy is typed


def change_of(model: Mapping[str, Tensor], replica: Replica, compressors: Mapping[str, Compressor]) -> dict[str, Part]:
    """Return the diff, by array name, that moves the shared model copy ``replica`` towards ``model``.

    Unchanged arrays are omitted. Arrays named in ``compressors`` get a compressed difference, and the others are replaced.
    """
    parts: dict[str, Part] = {}
    for name, tensor in model.items():
        old = replica.arrays.get(name)
        if old is None or not same_values(old.numpy(), tensor.detach().to(old.dtype).numpy()):
            parts[name] = (_packed(tensor, old, compressors[name]) if name in compressors else None) or Replaced.by(tensor)
    return parts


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
        before, after = replica.values[name], as_numpy(model[name])
        return name in decaying or (is_fragile(before, after, bits) and bool(before.any() or after.any()))

    exact = spared_arrays(shapes, shapes.keys() - resting, fragile).union(resting, _exact_arrays(model, uncompressed))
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


def _packed(tensor: Tensor, old: Tensor | None, compressor: Compressor) -> Added | None:
    """Compress ``tensor - old``; return None if the difference or the updated array would not be finite."""
    dtype = tensor.dtype
    wide = tensor.detach().to(working_dtype(dtype))
    x = (wide if old is None else wide - old).to(dtype)
    if not is_finite(x.reshape(-1)):
        return None
    added = Added(compressor, compressor.compress(x))
    if isinstance(compressor, Arraywise) and old is not None:  # the payload's norm rules out overflow without decoding
        if compressor.norm(added.payload) + vector_norm(old, torch.inf) < torch.finfo(dtype).max / 2:
            return added
    return added if np.isfinite(rounded(added.onto(None if old is None else old.numpy()), added.dtype)).all() else None

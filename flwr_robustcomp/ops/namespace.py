"""The array namespace of NumPy or torch, and the few functions that the two do not share.

The operations use only names that mean the same in both modules, such as ``xp.stack`` or ``xp.zeros(..., device=...)``. torch
is imported only if a tensor arrives.
"""

from __future__ import annotations

from typing import Any, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch

Array: TypeAlias = Any
"""A NumPy array, or a tensor on any device."""

SameArray = TypeVar("SameArray", bound=Array)

Floats = npt.NDArray[np.floating]
Doubles = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


def is_numpy(x: Array) -> bool:
    """Whether an array, or anything else that has a ``device``, is NumPy's, which names its only device by a string."""
    return type(getattr(x, "device", "cpu")) is str  # a scalar of NumPy 2.0 has none


def namespace(x: Array) -> Any:
    """Return the module whose functions work on x."""
    return np if is_numpy(x) else torch


def to_host(x: Array) -> npt.NDArray[Any]:
    """Return an array as NumPy's."""
    return x if is_numpy(x) else x.cpu().numpy()  # type: ignore[no-any-return]


def to_device(table: npt.NDArray[Any], like: Array) -> Array:
    """Return a NumPy array on the device of another array."""
    return table if is_numpy(like) else torch.tensor(table, device=like.device)


def contiguous(x: Array) -> Array:
    """Return x in row-major order, without a copy if it has that."""
    return np.ascontiguousarray(x) if is_numpy(x) else x.contiguous()


def astype(x: Array, dtype: Any) -> Array:
    """Return x in a dtype of its namespace, without a copy if it has that."""
    return x.astype(dtype, copy=False) if is_numpy(x) else x.to(dtype)


def sorted_columns(x: Array) -> Array:
    """Sort each column of a matrix, with NaN last."""
    return np.sort(x, axis=0) if is_numpy(x) else x.sort(dim=0).values


def sum_in_order(x: Array) -> Array:
    """Sum over the last axis but one, from its first entry to its last, and round each sum to the dtype of x."""
    if is_numpy(x):
        return np.cumsum(x, axis=-2)[..., -1, :]
    return sum(x.unbind(-2))  # torch's own sums choose their order


def pack_bits(bits: Array) -> Array:
    """Pack the last axis into bytes, lowest bit first. Each entry that is not zero gives a set bit."""
    if is_numpy(bits):
        return np.packbits(bits, axis=-1, bitorder="little")
    padded = torch.nn.functional.pad((bits != 0).to(torch.uint8), (0, -bits.shape[-1] % 8))
    return (padded.reshape(*bits.shape[:-1], -1, 8) << _shifts(bits)).sum(-1, dtype=torch.uint8)


def unpack_bits(packed: Array) -> Array:
    """Unpack the bytes of the last axis into zeros and ones; the inverse of `pack_bits`."""
    if is_numpy(packed):
        return np.unpackbits(packed, axis=-1, bitorder="little")
    return (packed[..., None] >> _shifts(packed) & 1).flatten(-2)


def count_bits(packed: Array) -> Array:
    """Count the set bits in every eight bytes of the contiguous last axis; (..., 8 n) -> (..., n), uint8."""
    if is_numpy(packed):
        return np.bitwise_count(packed.view(np.uint64))
    return unpack_bits(packed).unflatten(-1, (-1, 64)).sum(-1, dtype=torch.uint8)


def _shifts(like: Array) -> Array:
    return torch.arange(8, dtype=torch.uint8, device=like.device)

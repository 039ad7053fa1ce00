"""Floating-point entries as little-endian bytes, bfloat16 included, which numpy does not know."""

from __future__ import annotations

import ctypes
import math
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.ops.norms import array_norm
from flwr_robustcomp.errors import WireError

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "Values",
    "as_numpy",
    "as_tensor",
    "check_finite",
    "check_scale",
    "is_finite",
    "round_to",
    "rounded",
    "values_from_bytes",
    "values_in_bytes",
    "values_to_bytes",
    "values_view",
]

Values = npt.NDArray[Any]
"""The entries of an array of any dtype. Those of bfloat16 are widened to float32."""


def as_tensor(values: Values) -> Tensor:
    """Return a tensor in the same memory. If that is read-only, the tensor is never to be written to."""
    if not values.flags.writeable:  # torch does not know read-only memory, and warns of it
        interface = values.__array_interface__
        writeable = {**interface, "data": (interface["data"][0], False)}
        values = np.asarray(SimpleNamespace(__array_interface__=writeable, owner=values))  # numpy keeps the owner alive
    return torch.from_numpy(values)


def rounded(values: Values, dtype: str) -> Values:
    """Return real numbers in the dtype of this name, without a copy if they have it."""
    with np.errstate(over="ignore", invalid="ignore"):
        if dtype == "bfloat16":
            return as_numpy(as_tensor(values.astype(np.float32, copy=False)).bfloat16())
        return values.astype(dtype, copy=False)


def as_numpy(flat: Tensor) -> npt.NDArray[np.floating]:
    """Return a vector on the CPU as numpy, in working precision: half types widen to float32, the others share memory."""
    return (flat.float() if flat.element_size() < 4 else flat).numpy()


def is_finite(flat: Tensor) -> bool:
    """Whether a vector on the CPU has neither NaN nor infinity."""
    return math.isfinite(array_norm(as_numpy(flat), math.inf))


def round_to(value: float, dtype: torch.dtype) -> float:
    """Return the number of a dtype that is nearest to ``value``."""
    if dtype == torch.float64:
        return value
    if dtype == torch.float32:  # a tensor would cost more than all else that is asked of a small reply
        return ctypes.c_float(value).value
    return float(torch.tensor(value, dtype=torch.float64).to(dtype))


def values_to_bytes(flat: Tensor) -> bytes:
    """Return the entries of a vector, shape (n,), as n * itemsize little-endian bytes."""
    return values_in_bytes(flat).tobytes()


def values_in_bytes(flat: Tensor) -> memoryview:
    """Return the same bytes of a vector on the CPU: from two entries on without a copy, in the vector's own memory."""
    if flat.numel() < 2:  # torch calls any stride of these contiguous, and cannot view them as bytes
        flat = flat.clone(memory_format=torch.contiguous_format)
    return memoryview(flat.contiguous().view(torch.uint8).numpy())  # type: ignore[arg-type]  # as numpy is typed


def values_view(body: bytes, dtype: torch.dtype) -> npt.NDArray[np.floating]:
    """Return packed float32 or float64 values for reading, without a copy unless they are misaligned."""
    return np.require(np.frombuffer(body, f"<f{dtype.itemsize}"), requirements=["ALIGNED"])


def values_from_bytes(body: bytes, dtype: torch.dtype) -> Tensor:
    """Return the vector that `values_to_bytes` packed; a copy, so that it can be written to."""
    return torch.frombuffer(bytearray(body), dtype=dtype)


def check_finite(values: Tensor) -> None:
    """Raise `WireError` if an entry is NaN or infinite, or the sum of squares overflows a double."""
    if not math.isfinite(float(torch.linalg.vector_norm(values, dtype=torch.float64))):
        raise WireError("an entry is NaN or infinite, or the norm overflows")


def check_scale(scale: float, dtype: torch.dtype) -> None:
    """Raise `WireError` unless a scale is finite, not negative, not negative zero, and exact in the model's dtype.

    A scale that is exact in the dtype makes the server's sum (in working precision) and the client's Q(x) (in the model's
    dtype) the same number, so that what the residual counts as sent is what arrives.
    """
    if not math.isfinite(scale) or math.copysign(1.0, scale) < 0 or round_to(scale, dtype) != scale:
        raise WireError(f"the scale must be finite, non-negative and exact in {dtype}, got {scale!r}")

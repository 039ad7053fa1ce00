"""Conversion of floats between tensors, NumPy arrays and little-endian bytes, including bfloat16, which NumPy lacks."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.payload import dtype_name, working_name
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops import accelerator
from flwr_robustcomp.ops.norms import array_norm, vector_norm

if TYPE_CHECKING:
    from torch import Tensor


Values = npt.NDArray[Any]
"""A NumPy array of any dtype. bfloat16 values are held as float32, or else in the dtype that `numpy_dtype` gives."""

BAND = 1 << 18
"""So many entries of a large array are worked on at a time, so that the temporaries stay in the cache."""

_SHORT = 4096
"""Up to this length, NumPy checks a vector sooner than a kernel can be called."""


def numpy_dtype(name: str) -> np.dtype[Any]:
    """Return the NumPy dtype of a name. Arithmetic in bfloat16 is slow and coarse, so compute on `widened` values."""
    if name != "bfloat16":
        return np.dtype(name)
    import ml_dtypes  # noqa: PLC0415 - only for such a model

    return cast("np.dtype[Any]", np.dtype(ml_dtypes.bfloat16))


def as_tensor(values: Values) -> Tensor:
    """Wrap an array as a tensor without copying. If the array is read-only, the caller must not write to the tensor."""
    if dtype_name(values.dtype) == "bfloat16":
        return as_tensor(values.view(np.int16)).view(torch.bfloat16)
    if not values.flags.writeable:  # torch does not know read-only memory, and warns of it
        interface = values.__array_interface__
        writeable = {**interface, "data": (interface["data"][0], False)}
        values = np.asarray(SimpleNamespace(__array_interface__=writeable, owner=values))  # numpy keeps the owner alive
    return torch.from_numpy(values)


def as_view(tensor: Tensor) -> Values:
    """Return a CPU tensor's entries as a NumPy array of the same dtype, without a copy."""
    if tensor.dtype == torch.bfloat16:
        return tensor.view(torch.int16).numpy().view(numpy_dtype("bfloat16"))
    return tensor.numpy()


def narrowed(values: Values, dtype: str) -> Values:
    """Cast values to the named dtype, without a copy if they already have it."""
    if dtype_name(values.dtype) == dtype:
        return values
    with np.errstate(over="ignore", invalid="ignore"):
        if dtype == "bfloat16":
            return _cast(values.astype(np.float32, copy=False), numpy_dtype(dtype))  # as torch rounds a double
        return values.astype(numpy_dtype(dtype), copy=False)


def widened(values: Values) -> Values:
    """Return half-precision values as float32, and any others as they are."""
    dtype = dtype_name(values.dtype)
    if working_name(dtype) == dtype:
        return values
    with np.errstate(invalid="ignore"):  # a signalling NaN
        if dtype == "bfloat16":
            return _cast(values, np.dtype(np.float32))
        return values.astype(np.float32)


@accelerator.cast_bfloat16
def _cast(values: Values, dtype: np.dtype[Any]) -> Values:
    return values.astype(dtype)


def bands(*arrays: Values) -> Iterator[tuple[Values, ...]]:
    """Yield the same `BAND` of flat entries of some equally large arrays. Those of a contiguous array are views."""
    flat = [array.reshape(-1) for array in arrays]
    for start in range(0, flat[0].size, BAND):
        yield tuple([entries[start : start + BAND] for entries in flat])


def rounded(values: Values, dtype: str) -> Values:
    """Like `narrowed`, but bfloat16 is returned as float32."""
    values = narrowed(values, dtype)
    return widened(values) if dtype == "bfloat16" else values


def as_numpy(flat: Tensor) -> npt.NDArray[np.floating]:
    """Convert a CPU tensor to NumPy; half-precision types are widened to float32, and the others share memory."""
    if flat.dtype == torch.bfloat16:  # NumPy asks for huge pages, and starts no threads
        return widened(as_view(flat))
    return (flat.float() if flat.element_size() < 4 else flat).numpy()


def in_dtype(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast a CPU tensor. NumPy allocates the result in bfloat16, because torch's aligned blocks leave holes in the heap."""
    if dtype == torch.bfloat16 and tensor.dtype == torch.float32:
        return as_tensor(narrowed(tensor.numpy(), "bfloat16"))
    return tensor.to(dtype)


@np.errstate(over="ignore", invalid="ignore")
def combine(operation: np.ufunc, first: Values, second: Values, out: Values) -> Values:
    """Apply an operation to two floating arrays in working precision, and round the result into a contiguous ``out``."""
    dtype = dtype_name(out.dtype)
    if working_name(dtype) == dtype:
        operation(widened(first), widened(second), out=out)
        return out
    for left, right, result in bands(first, second, out):
        result[:] = narrowed(operation(widened(left), widened(right)), dtype)
    return out


@np.errstate(over="ignore", invalid="ignore")
def distance(first: Values, second: Values, norm: Callable[[Values], float] = array_norm) -> float:
    """Return the l2 distance of two floating arrays, from the ``norm`` of each `BAND`. If it is finite, so are both."""
    return math.hypot(*[norm(widened(left) - widened(right)) for left, right in bands(first, second)])


def is_finite(flat: Tensor) -> bool:
    """Whether a vector on the CPU has neither NaN nor infinity."""
    if flat.numel() <= _SHORT:
        return bool(np.isfinite(as_numpy(flat)).all())
    return math.isfinite(vector_norm(flat, math.inf))


def round_to(value: float, dtype: torch.dtype) -> float:
    """Round ``value`` to the nearest number representable in ``dtype``."""
    if dtype == torch.float64:
        return value
    if dtype == torch.float32:  # creating a tensor would dominate the cost of a small reply
        return ctypes.c_float(value).value
    return float(torch.tensor(value, dtype=torch.float64, device="cpu").to(dtype))


def values_to_bytes(flat: Tensor) -> bytes:
    """Return the entries of a vector, shape (n,), as n * itemsize little-endian bytes."""
    return values_in_bytes(flat).tobytes()


def values_in_bytes(flat: Tensor) -> memoryview:
    """Return a CPU vector's raw bytes as a memoryview, without copying if it is contiguous and has two or more entries."""
    if flat.numel() < 2:  # torch calls any stride of these contiguous, and cannot view them as bytes
        flat = flat.clone(memory_format=torch.contiguous_format)
    return memoryview(flat.contiguous().view(torch.uint8).numpy())  # type: ignore[arg-type]  # as numpy is typed


def values_view(body: bytes, dtype: torch.dtype) -> npt.NDArray[np.floating]:
    """View bytes as a float32 or float64 array for reading; copies only if they are misaligned."""
    values = np.frombuffer(body, f"<f{dtype.itemsize}")
    return values if values.flags.aligned else values.copy()


def values_from_bytes(body: bytes, dtype: torch.dtype) -> Tensor:
    """Deserialise bytes from `values_to_bytes` into a new, writable tensor."""
    return torch.frombuffer(bytearray(body), dtype=dtype)


def check_finite(values: Tensor) -> None:
    """Raise `WireError` if an entry is NaN or infinite, or the sum of squares overflows a double."""
    if not math.isfinite(float(torch.linalg.vector_norm(values, dtype=torch.float64))):
        raise WireError("an entry is NaN or infinite, or the norm overflows")


def check_scale(scale: float, dtype: torch.dtype) -> None:
    """Raise `WireError` unless a payload's scale factor is finite, not negative (nor -0.0), and exact in the model's dtype.

    Then the server (in float32 or wider) and the client (in the model's dtype) decode the same vector, so the client's residual
    matches the update that the server receives.
    """
    if not math.isfinite(scale) or math.copysign(1.0, scale) < 0 or round_to(scale, dtype) != scale:
        raise WireError(f"the scale must be finite, non-negative and exact in {dtype}, got {scale!r}")

"""Conversion between an app's dtypes and the real floats that codecs and the defence compute in.

A complex array of shape s becomes a real one of shape (*s, 2), as in `torch.view_as_real`. Long doubles become float64. The
integers of a model without any floats become floats too, because there would be no update otherwise.

A model is converted where it is read (`wire.npy.shared_model`), and converted back wherever it is given to the app.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.values import Values, rounded

__all__ = ["COMPLEX", "INTEGERS", "app_dtype_of", "app_shape", "from_floats", "to_floats"]

COMPLEX = ("complex64", "complex128", "clongdouble")
"""Names of the dtypes that are converted to pairs of floats."""

INTEGERS = ("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64")
"""Names of the dtypes that are converted only in a model without floats."""

_ALWAYS_CONVERTED = {"F": "complex64", "D": "complex128", "G": "clongdouble", "g": "longdouble"}
"""By NumPy's type code, because its names for long doubles differ between platforms."""


def app_dtype_of(values: npt.NDArray[Any]) -> str | None:
    """Return the name of an array's dtype if it is complex or a long double; else None."""
    return _ALWAYS_CONVERTED.get(values.dtype.char)


def app_shape(shape: tuple[int, ...], app_dtype: str | None) -> tuple[int, ...]:
    """Return the shape that the app knows of a converted array."""
    return shape[:-1] if app_dtype in COMPLEX else shape


def to_floats(values: npt.NDArray[Any]) -> Values:
    """Return values as float32 or float64. For complex64 and complex128, the result shares their memory.

    Examples
    --------
    >>> import numpy as np
    >>> to_floats(np.array([1 + 2j, 3j])).tolist()
    [[1.0, 2.0], [0.0, 3.0]]
    """
    if np.iscomplexobj(values):
        pairs = np.ascontiguousarray(values).view(values.real.dtype)
        values = pairs.reshape(*values.shape, 2)
    dtype = "float32" if np.can_cast(values.dtype, np.float32) else "float64"
    return rounded(values, dtype).view(dtype)  # NumPy does not cast a long double of 64 bits, as on Windows


def from_floats(values: Values, app_dtype: str) -> npt.NDArray[Any]:
    """Invert `to_floats`. An integer becomes the nearest that its dtype can hold."""
    if app_dtype in COMPLEX:
        parts = np.ascontiguousarray(values, np.finfo(app_dtype).dtype)
        return parts.view(app_dtype).reshape(values.shape[:-1])
    if app_dtype == "bool":
        return np.asarray(values > 0.5)
    if app_dtype in INTEGERS:
        limits = np.iinfo(app_dtype)
        with np.errstate(invalid="ignore"):  # the largest 64-bit integers round up to a float that they cannot hold
            nearest = np.rint(values).clip(limits.min, None).astype(app_dtype)
        return np.where(values >= float(limits.max), np.array(limits.max, app_dtype), nearest)
    return values.astype(app_dtype)

"""The layout of a model's arrays in the flat update vector, and the conversion of their dtypes to its real floats.

Floating arrays are concatenated in the model's order to form the paper's x in R^d. Integer arrays, such as BatchNorm's
counters, and arrays that the user excludes are sent separately and uncompressed.

A complex array of shape s becomes a real one of shape (*s, 2), as in `torch.view_as_real`. Long doubles become float64. The
integers of a model without any floats become floats too, because there would be no update otherwise.

A model is converted where it is read (`wire.npy.shared_model`), and converted back wherever it is given to the app.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors.coding.values import Values, rounded
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name, torch_dtype, working_dtype
from flwr_robustcomp.errors import ConfigurationError, require

if TYPE_CHECKING:
    from torch import Tensor


DEFAULT_UNCOMPRESSED = ("*running_mean", "*running_var")
"""Name patterns of the arrays sent uncompressed by default: batch statistics, whose variances must not turn negative."""


class Shaped(Protocol):
    """Any object with a ``shape`` and a ``dtype``, such as a tensor or a NumPy array."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The size of each dimension."""

    @property
    def dtype(self) -> object:
        """A torch dtype, a NumPy dtype or a dtype's name."""


@dataclass(frozen=True, slots=True)
class Slot:
    """A model array's name, shape (``sides``), dtype and range in the flat update. Uncompressed arrays have an empty range.

    If the array was converted to floats (`to_floats`), shape and dtype are the floats', and ``app_dtype`` is the app's.
    """

    name: str
    sides: tuple[int, ...]
    dtype_name: str
    start: int
    stop: int
    app_dtype: str | None = None

    @property
    def shape(self) -> torch.Size:
        """The array's shape as a `torch.Size`."""
        return torch.Size(self.sides)

    @property
    def dtype(self) -> torch.dtype:
        """The array's torch dtype."""
        return torch_dtype(self.dtype_name)


@dataclass(frozen=True)
class Layout:
    """The mapping between a model's named arrays and the flat vector that is compressed.

    Attributes
    ----------
    compressed : tuple of Slot
        Floating arrays, in the model's order; their ranges tile [0, d).
    uncompressed : tuple of Slot
        Arrays that are sent uncompressed; their ranges are empty.
    order : tuple of str
        All names in the model's order.
    """

    compressed: tuple[Slot, ...]
    uncompressed: tuple[Slot, ...]
    order: tuple[str, ...]

    @classmethod
    def of(cls, arrays: Mapping[str, Shaped], uncompressed: Sequence[str] = DEFAULT_UNCOMPRESSED) -> Layout:
        """Build a model's layout. Floating arrays whose names match a shell pattern in ``uncompressed`` are not compressed.

        Raises
        ------
        ConfigurationError
            If nothing is left to compress, or a dtype is unknown or still needs `to_floats`.
        """
        if not arrays:
            raise ConfigurationError(
                "the server's model is empty, and updates are compressed against it: pass the initial weights, "
                "strategy.start(grid, initial_arrays=ArrayRecord(weights)), or initial_parameters in the old API"
            )
        packed: list[Slot] = []
        excluded: list[Slot] = []
        stop = 0
        for name, array in arrays.items():
            sides, dtype = tuple(array.shape), dtype_name(array.dtype)
            require("complex" not in dtype, f"dtype of array {name!r}", array.dtype, "real")
            named = any(fnmatchcase(name, pattern) for pattern in uncompressed)
            if is_floating(array) and (size := math.prod(sides)) and not named:
                require(dtype in DTYPE_NAMES, f"dtype of array {name!r}", array.dtype, f"one of {', '.join(DTYPE_NAMES)}")
                packed.append(Slot(name, sides, dtype, stop, stop + size))
                stop += size
            else:
                excluded.append(Slot(name, sides, dtype, stop, stop))
        if not packed:
            raise ConfigurationError(
                f"the model has no floating array to compress among {sorted(arrays)}: "
                "each is empty, holds integers, or matches the setting uncompressed"
            )
        return cls(tuple(packed), tuple(excluded), tuple(arrays))

    def with_app_dtypes(self, app_dtypes: Mapping[str, str]) -> Layout:
        """Return a copy that knows the app's dtypes of the arrays that were converted to floats; ``self`` if none was."""
        if not app_dtypes:
            return self

        def marked(slots: Sequence[Slot]) -> tuple[Slot, ...]:
            return tuple(replace(slot, app_dtype=app_dtypes.get(slot.name)) for slot in slots)

        return replace(self, compressed=marked(self.compressed), uncompressed=marked(self.uncompressed))

    @functools.cached_property
    def app_dtypes(self) -> Mapping[str, str]:
        """The app's dtype of each array that was converted to floats, by name."""
        return {slot.name: slot.app_dtype for slot in (*self.compressed, *self.uncompressed) if slot.app_dtype is not None}

    @functools.cached_property
    def names(self) -> frozenset[str]:
        """The names of all arrays, compressed or not."""
        return frozenset(self.order)

    @functools.cached_property
    def numbers(self) -> Mapping[str, int]:
        """The index of each compressed array among them, by name."""
        return {slot.name: number for number, slot in enumerate(self.compressed)}

    @functools.cached_property
    def dim(self) -> int:
        """Number of compressed coordinates, the paper's d."""
        return self.compressed[-1].stop

    @functools.cached_property
    def dtype_name(self) -> str:
        """Name of the flat vector's dtype: the narrowest that represents every compressed array exactly."""
        names = {slot.dtype_name for slot in self.compressed}
        return names.pop() if len(names) == 1 else "float64" if "float64" in names else "float32"

    @functools.cached_property
    def dtype(self) -> torch.dtype:
        """The flat vector's torch dtype."""
        return torch_dtype(self.dtype_name)

    @functools.cached_property
    def working_dtype(self) -> torch.dtype:
        """The dtype for arithmetic on the flat vector: float64 for a float64 model, otherwise float32."""
        return working_dtype(self.dtype)

    @functools.cached_property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """Shapes of the arrays that get compressed, in the model's order."""
        return tuple(slot.sides for slot in self.compressed)

    def flatten(self, arrays: Mapping[str, Tensor], out: Tensor | None = None) -> Tensor:
        """Concatenate the arrays that get compressed into a float32 or float64 vector, shape (d,); into ``out`` if given."""
        flat = torch.empty(self.dim, dtype=self.working_dtype, device="cpu") if out is None else out
        for slot in self.compressed:
            flat[slot.start : slot.stop] = arrays[slot.name].detach().reshape(-1)
        return flat

    def flatten_finite(self, arrays: Mapping[str, Tensor]) -> Tensor:
        """Like `flatten`, with zeros for the entries that are not finite, such as the -inf of an attention mask."""
        return self.flatten(arrays).nan_to_num_(0.0, 0.0, 0.0)

    def split(self, flat: Tensor) -> dict[str, Tensor]:
        """Split a flat vector into named arrays with their shapes and dtypes."""
        return {slot.name: flat[slot.start : slot.stop].reshape(slot.shape).to(slot.dtype) for slot in self.compressed}

    def join(self, flat: Tensor, uncompressed: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Rebuild the whole model, in its original order, from the flat vector and the ``uncompressed`` arrays."""
        parts = {**self.split(flat), **uncompressed}
        return {name: parts[name] for name in self.order}


_LAYOUT: OneSlot[Layout] = OneSlot()


def shared_layout(arrays: Mapping[str, Shaped], uncompressed: tuple[str, ...]) -> Layout:
    """Return `Layout.of` for these arguments, reusing the last result if names, shapes, dtypes and patterns are equal."""
    form = list(arrays), [array.shape for array in arrays.values()], [dtype_name(array.dtype) for array in arrays.values()]
    return _LAYOUT.get([], (form, uncompressed), lambda: Layout.of(arrays, uncompressed))


def is_floating(array: Shaped) -> bool:
    """Whether an array has real floating-point entries."""
    return "float" in dtype_name(array.dtype)


def checked_patterns(patterns: Sequence[str]) -> tuple[str, ...]:
    """Return the ``uncompressed`` setting's name patterns as a tuple; `ConfigurationError` unless a sequence of strings."""
    listed = isinstance(patterns, Sequence) and not isinstance(patterns, str)
    require(
        listed and all(isinstance(pattern, str) for pattern in patterns),
        "uncompressed",
        patterns,
        "a sequence of shell patterns",
    )
    return tuple(patterns)


# -- an app's dtypes -----------------------------------------------------------------------------------------------------------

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

"""Dense Flower Arrays, to and from NumPy, torch and files of weights: npy format, or raw bytes for bfloat16."""

from __future__ import annotations

import ast
import math
import re
import struct
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Literal, NamedTuple, Self, cast

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.compressors.coding.values import Values, as_tensor, narrowed, numpy_dtype, widened
from flwr_robustcomp.compressors.packing.layout import (
    COMPLEX,
    INTEGERS,
    Layout,
    app_dtype_of,
    app_shape,
    from_floats,
    shared_layout,
    to_floats,
)
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.wire.flower.containers import record_of
from flwr_robustcomp.wire.packed import IDENTITY, stype_of
from flwr_robustcomp.wire.plain import array_of

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "MAX_SIDES",
    "NUMPY",
    "ArrayBuffer",
    "DenseModel",
    "LazyArray",
    "Stored",
    "each_stored",
    "float_tensors",
    "for_app",
    "forget_model",
    "from_arrays",
    "last_bytes",
    "read",
    "read_any",
    "read_dense",
    "read_floats",
    "record_of",
    "restored",
    "same_bytes",
    "shared_model",
    "shared_tensors",
    "stored_bytes",
    "to_array",
    "to_arrays",
    "view_dense",
    "write",
    "write_npz",
    "write_safetensors",
]

NUMPY = "numpy.ndarray"

MAX_SIDES = 32
"""Maximum number of array dimensions; every NumPy version supports this many."""

_BFLOAT16 = stype_of(IDENTITY)
_VERSIONS = {b"\x93NUMPY\x01\x00": (10, "<H"), b"\x93NUMPY\x02\x00": (12, "<I")}  # a header's offset, its length's format
_MAX_HEADER = 4096  # an honest npy header of plain numbers has about a hundred bytes, and parsed ones are cached
_WARNED_OF = re.compile(rb"\\|[0-9][a-zA-Z]")  # in no honest header; Python 3.12 warns of some on stderr, thread-unsafely muted


@lru_cache(maxsize=1024)
def _npy_header(dtype: npt.DTypeLike, shape: tuple[int, ...]) -> bytes:
    """Return the npy header for a dtype and shape; cached, because building it costs more than copying a small array."""
    buffer = BytesIO()
    np.lib.format.write_array_header_1_0(buffer, {"descr": np.dtype(dtype).str, "fortran_order": False, "shape": shape})
    return buffer.getvalue()


class _Header(NamedTuple):
    """What an npy header announces."""

    dtype: np.dtype[np.generic]
    name: str  # of the dtype in the native byte order
    order: Literal["C", "F"]
    shape: tuple[int, ...]
    size: int  # in bytes


@lru_cache(maxsize=1024)
def _parse_npy_header(header: bytes) -> _Header:
    """Parse an npy header. Unlike `numpy.load`, it allocates nothing for the data."""
    try:
        fields = ast.literal_eval("" if _WARNED_OF.search(header) else header.decode("latin1"))
        dtype, fortran, shape = np.dtype(fields["descr"]), fields["fortran_order"], fields["shape"]
    except (ValueError, SyntaxError, TypeError, LookupError, OverflowError, MemoryError, RecursionError) as error:
        raise WireError("unreadable npy header") from error
    # Not text, records, or arrays inside arrays: their items can be empty, or stand for more than one number.
    if dtype.kind not in "biufc" or not isinstance(fortran, bool) or not isinstance(shape, tuple):
        raise WireError("npy header must announce plain numbers")
    if not all(type(n) is int and 0 <= n < 2**63 for n in shape):
        raise WireError("npy header must announce a shape")
    return _Header(
        dtype, dtype_name(dtype.newbyteorder("=")), "F" if fortran else "C", shape, math.prod(shape) * dtype.itemsize
    )


class Stored(NamedTuple):
    """A dense Array's raw entries as a NumPy array, and the name of their dtype; bfloat16 is held as int16 bits."""

    entries: Values
    dtype: str

    @property
    def shape(self) -> tuple[int, ...]:
        """The array's shape."""
        return self.entries.shape

    @property
    def view(self) -> Values:
        """The array's numbers in their own dtype, without a copy."""
        if self.dtype != "bfloat16":
            return self.entries
        return self.entries.view(numpy_dtype(self.dtype))

    @property
    def values(self) -> Values:
        """The array's numbers as a NumPy array; bfloat16 is converted to a float32 copy."""
        return widened(self.view) if self.dtype == "bfloat16" else self.entries

    @classmethod
    def of(cls, values: Values, dtype: str) -> Stored:
        """Wrap values as an array of ``dtype``, rounded if they have another."""
        entries = narrowed(values, dtype)
        return cls(entries.view(np.int16) if dtype == "bfloat16" else entries, dtype)


def read(array: Array, shape: tuple[int, ...] | None = None, dtype: str | None = None) -> Stored:
    """Validate and read an untrusted dense Array, where possible as a read-only view of its bytes.

    Raises `WireError` if the Array is not dense, differs from a given shape or dtype, or has the wrong length for its header.
    """
    stored = read_any(array, shape, dtype)
    if stored.entries.dtype.char in "gG":  # long doubles, whose bits differ between processors
        raise WireError(f"unsupported dtype {stored.entries.dtype}")
    return stored


def read_any(array: Array, shape: tuple[int, ...] | None = None, dtype: str | None = None) -> Stored:
    """Read an Array of the app's as `read` does, but also accept long doubles."""
    if array.stype == _BFLOAT16 and array.dtype == "bfloat16" and dtype in (None, "bfloat16"):
        entries, stored_dtype = _bfloat16_view(array, shape), "bfloat16"
    else:
        entries, stored_dtype = _npy_view(array, shape)
    if dtype not in (None, stored_dtype):
        raise WireError(f"dtype must be {dtype}, got {stored_dtype}")
    if not (entries.dtype.isnative and (flags := entries.flags).c_contiguous and flags.aligned):
        entries = entries.astype(entries.dtype.newbyteorder("="), order="C")
    return Stored(entries, stored_dtype)


def read_floats(array: Array) -> Stored:
    """Read an Array of the app's, with complex numbers and long doubles converted to floats (`to_floats`)."""
    stored = read_any(array)
    return stored if app_dtype_of(stored.entries) is None else _converted(stored)


def _converted(stored: Stored) -> Stored:
    values = to_floats(stored.entries)
    return Stored(values, values.dtype.name)


def restored(array: Array, app_dtype: str | None) -> Array:
    """Return a converted Array in the app's dtype, and any other as it is; `WireError` if it cannot have that dtype."""
    if app_dtype is None:
        return array
    stored = read_any(array)
    if stored.dtype not in ("float32", "float64"):
        return array
    if app_dtype in COMPLEX and stored.shape[-1:] != (2,):
        raise WireError(f"an array of {app_dtype} must travel as pairs, got the shape {stored.shape[:8]}")
    values = from_floats(stored.entries, app_dtype)
    return write(Stored(values, values.dtype.name))


def write(stored: Stored) -> Array:
    """Serialise an array as a dense Array, which `Array.numpy` can read unless it is bfloat16."""
    entries, dtype = stored
    if dtype == "bfloat16":  # the identity codec's bytes, but a dense array may hold NaN and infinity, which no payload may
        return Array(dtype, entries.shape, _BFLOAT16, entries.tobytes())
    data = b"".join((_npy_header(entries.dtype, entries.shape), entries.ravel().view(np.uint8).data))  # one copy
    return array_of(dtype, entries.shape, NUMPY, data)


class DenseModel(Mapping[str, Values]):
    """A model as a mapping from array names to NumPy values, which must not be modified.

    ``app_dtypes`` has the app's dtype of each array that was converted to floats (`packing.layout`).
    """

    def __init__(self, stored: Mapping[str, Stored], app_dtypes: Mapping[str, str] | None = None) -> None:
        self.stored = stored
        self.app_dtypes = app_dtypes or {}
        self._layouts: dict[tuple[str, ...], Layout] = {}

    @cached_property
    def tensors(self) -> dict[str, Tensor]:
        """The arrays as tensors, of which none is a copy."""
        return {name: as_tensor(view) for name, view in self.views.items()}

    @cached_property
    def views(self) -> dict[str, Values]:
        """The arrays in their own dtypes, of which none is a copy."""
        return {name: stored.view for name, stored in self.stored.items()}

    @cached_property
    def roles(self) -> Roles:
        """The roles of the arrays."""
        return Roles(self.views)

    def layout(self, uncompressed: tuple[str, ...]) -> Layout:
        """Return the model's layout, if the arrays that match these patterns are not compressed."""
        if uncompressed not in self._layouts:
            self._layouts[uncompressed] = shared_layout(self.views, uncompressed).with_app_dtypes(self.app_dtypes)
        return self._layouts[uncompressed]

    def __getitem__(self, name: str) -> Values:
        return self.stored[name].values

    def __iter__(self) -> Iterator[str]:
        return iter(self.stored)

    def __len__(self) -> int:
        return len(self.stored)


_MODEL: OneSlot[DenseModel] = OneSlot()


def shared_model(record: ArrayRecord) -> DenseModel:
    """Return a model as NumPy arrays, converted to floats where its dtypes need that (`packing.layout`).

    The result is cached by the identity of the bytes, so that a process reads a model only once.
    """
    arrays = list(record.values())
    form = list(record), [a.dtype for a in arrays], [a.shape for a in arrays], [a.stype for a in arrays]
    return _MODEL.get([array.data for array in arrays], form, lambda: _readable(record))


def forget_model() -> None:
    """Let go of the model that `shared_model` has read last, before its successor takes as much memory."""
    _MODEL.clear()


def _readable(record: ArrayRecord) -> DenseModel:
    try:
        stored = {name: read_any(array) for name, array in record.items()}
    except WireError as error:
        raise ConfigurationError(f"the model cannot be read: {error}") from error
    app_dtypes = _app_dtypes(stored)
    return DenseModel(stored | {name: _converted(stored[name]) for name in app_dtypes}, app_dtypes)


def _app_dtypes(model: Mapping[str, Stored]) -> dict[str, str]:
    """Return the dtypes of the arrays that must be converted, by name."""
    only_integers = all(stored.dtype in INTEGERS for stored in model.values() if stored.entries.size)
    dtypes = {}
    for name, stored in model.items():
        dtype = app_dtype_of(stored.entries)
        if dtype is not None:
            dtypes[name] = dtype
        elif only_integers and stored.entries.size:
            dtypes[name] = stored.dtype
    return dtypes


class ArrayBuffer:
    """A writable float32 or float64 array that can become a Flower Array without a copy.

    An Array needs immutable bytes. So the entries live in a `BytesIO`, which returns its bytes uncopied if no view remains.
    """

    def __init__(self, shape: tuple[int, ...], dtype: str) -> None:
        self._shape, self._dtype = shape, np.dtype(dtype)
        header = _npy_header(self._dtype, shape)
        self._file = BytesIO(bytes(len(header) + math.prod(shape) * self._dtype.itemsize))
        self._start = self._file.write(header)

    def view(self) -> Values:
        """Return a writable view of the entries, initially zeros."""
        return np.frombuffer(self._file.getbuffer(), self._dtype, offset=self._start).reshape(self._shape)

    def finish(self) -> Array:
        """Return the entries as a dense Array. Release all views first, or the bytes are copied."""
        return array_of(dtype_name(self._dtype), self._shape, NUMPY, self._file.getvalue())


def same_bytes(first: Array, second: Array) -> bool:
    """Whether two Arrays hold equal bytes. It is quick if they share one bytes object or differ early."""
    return first.data == second.data


def last_bytes(array: Array) -> bytes:
    """Return the last 64 bytes of an Array, as a cheap hash key for finding equal Arrays."""
    return array.data[-64:]


def _bfloat16_view(array: Array, shape: tuple[int, ...] | None) -> npt.NDArray[np.generic]:
    """Validate a dense bfloat16 Array against the expected shape; return a read-only int16 view of its bytes."""
    shape = tuple(array.shape) if shape is None else shape
    if 0 not in shape:
        if tuple(array.shape) != shape or min(shape, default=1) < 0 or len(shape) > MAX_SIDES:
            raise WireError(f"shape must be {shape[:8]} and one that an array can have, got {tuple(array.shape)[:8]}")
        if len(array.data) != 2 * math.prod(shape):
            raise WireError(f"data must be {2 * math.prod(shape)} bytes, got {len(array.data)}")
        return np.frombuffer(array.data, np.int16).reshape(shape)
    if tuple(array.shape) != shape or array.data:
        raise WireError(f"an empty array must be of shape {shape} and have no bytes, got {tuple(array.shape)[:8]}")
    try:
        return np.empty(shape, np.int16)
    except ValueError as error:  # negative dimensions, or a product that overflows
        raise WireError("a shape must be one that an array can have") from error


def _npy_view(array: Array, shape: tuple[int, ...] | None) -> tuple[npt.NDArray[np.generic], str]:
    """Check an npy Array against its own header and the wanted shape; return a read-only view of its bytes, and its dtype."""
    if array.stype != NUMPY:
        raise WireError(f"stype must be {NUMPY!r}, got {array.stype[:64]!r}")
    data = array.data
    version = _VERSIONS.get(bytes(data[:8]))
    if version is None:
        raise WireError("not an npy array of version 1 or 2")
    start, length = version
    if (
        len(data) < start
        or (header_size := struct.unpack_from(length, data, 8)[0]) > _MAX_HEADER
        or start + header_size > len(data)
    ):
        raise WireError("truncated or over-long npy header")
    end = start + header_size
    np_dtype, name, order, np_shape, size = _parse_npy_header(bytes(data[start:end]))
    if shape is not None and np_shape != shape:
        raise WireError(f"shape must be {shape}, got {np_shape[:8]}")
    if len(data) - end != size:
        raise WireError("length does not match the npy header")
    ndarray = np.frombuffer(data, np_dtype, -1, end) if size else np.empty(0, np_dtype)
    try:
        return ndarray.reshape(np_shape, order=order), name
    except ValueError as error:  # an empty array whose other dimensions overflow
        raise WireError("npy header must announce a shape that an array can have") from error


# -- tensors ---------------------------------------------------------------------------------------------------------------


def to_array(tensor: Tensor | npt.ArrayLike) -> Array:
    """Serialise a tensor, or an array of NumPy or JAX, as an uncompressed Array: in npy format, or as raw bytes if bfloat16."""
    if hasattr(tensor, "detach"):  # unlike isinstance, this does not import torch
        return write(_stored(cast("Tensor", tensor)))
    values = np.asarray(tensor)
    dtype = dtype_name(values.dtype.newbyteorder("="))
    return write(Stored(values.view(np.int16) if dtype == "bfloat16" else values, dtype))  # that of ml_dtypes


def _stored(tensor: Tensor) -> Stored:
    tensor, dtype = tensor.detach().cpu(), dtype_name(tensor.dtype)
    return Stored((tensor.view(torch.int16) if dtype == "bfloat16" else tensor).numpy(), dtype)


def stored_bytes(record: ArrayRecord) -> dict[str, bytes]:
    """Return each Array's bytes by name, without a copy. Bytes are immutable, so callers can detect changes by identity."""
    return {name: array.data for name, array in record.items()}


def each_stored(record: ArrayRecord) -> Iterator[bytes]:
    """Yield each Array's bytes. A `LazyArray` is read when its turn comes."""
    return (array.data for array in record.values())


class LazyArray(Array):
    """A dense Array that gets its values from ``read()``, and serialises them, only when they are accessed.

    ``like`` gives the shape, and by default the ``dtype``. If that is bfloat16, ``read()`` must return float32. With an
    ``app_dtype``, both hold converted floats, and the Array has that dtype.
    """

    _read: Callable[[], Tensor]
    _app_dtype: str | None

    def __init__(
        self, like: Tensor, read: Callable[[], Tensor], dtype: torch.dtype | None = None, app_dtype: str | None = None
    ) -> None:
        name = dtype_name(dtype or like.dtype)
        if app_dtype is not None:
            name = np.dtype(app_dtype).name
        elif name == "bfloat16":
            name = "float32"
        shape = app_shape(tuple(like.shape), app_dtype)
        vars(self).update(dtype=name, shape=shape, stype=NUMPY, _read=read, _app_dtype=app_dtype)

    @property
    def data(self) -> bytes:
        """The npy bytes, serialised again on each access."""
        return restored(to_array(self._read()), self._app_dtype).data

    @data.setter
    def data(self, data: bytes) -> None:
        del self._read, self._app_dtype
        self.__class__ = Array  # type: ignore[assignment]
        self.data = data

    def numpy(self) -> Values:
        """Return a copy of the values, without serialising them."""
        values = self._read().numpy().copy()
        return values if self._app_dtype is None else from_floats(values, self._app_dtype)

    @property
    def source(self) -> Callable[[], Tensor]:
        """The function that reads the values. Lazy copies share it."""
        return self._read

    def __copy__(self) -> Self:
        """Return a copy that is still lazy."""
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        return other

    def __reduce__(self) -> tuple[type[Array], tuple[str, tuple[int, ...], str, bytes]]:
        """Become a plain Array in a pickle or a deep copy."""
        return Array, (self.dtype, self.shape, self.stype, self.data)


def read_dense(array: Array, shape: tuple[int, ...] | None = None, dtype: torch.dtype | None = None) -> Tensor:
    """Read a dense Array into a new, writable tensor.

    Raises `WireError` if the Array is not dense, differs from a given shape or dtype, or has the wrong length for its header.
    """
    entries, stored_dtype = read(array, shape, None if dtype is None else dtype_name(dtype))
    return _tensor(Stored(entries.copy(), stored_dtype))


def view_dense(array: Array, shape: tuple[int, ...] | None = None, dtype: torch.dtype | None = None) -> Tensor:
    """Read a dense Array as `read_dense` does, where possible without a copy.

    Never write to the result: it may share the Array's bytes, which other code treats as immutable.
    """
    return _tensor(read(array, shape, None if dtype is None else dtype_name(dtype)))


def _tensor(stored: Stored) -> Tensor:
    tensor = as_tensor(stored.entries)
    return tensor.view(torch.bfloat16) if stored.dtype == "bfloat16" else tensor


def to_arrays(tensors: Mapping[str, Tensor | npt.ArrayLike] | Sequence[Tensor | npt.ArrayLike]) -> ArrayRecord:
    """Convert a ``state_dict``, or arrays of NumPy or JAX, to an ArrayRecord. Unlike Flower, accept bfloat16.

    The arrays of a list are named "0", "1" and so on, as in Flower.
    """
    if isinstance(tensors, Sequence):
        tensors = {str(number): tensor for number, tensor in enumerate(tensors)}
    for name, tensor in tensors.items():
        require(isinstance(name, str), "the name of an array", name, "a string")
        require(not isinstance(tensor, Mapping), f"array {name!r}", "a dict", "an array, so flatten nested parameters first")
    return record_of((name, to_array(tensor)) for name, tensor in tensors.items())


def from_arrays(record: ArrayRecord) -> dict[str, Tensor]:
    """Read an ArrayRecord into tensors, the inverse of `to_arrays`; also reads ``ArrayRecord(state_dict)``."""
    return {name: read_dense(array) for name, array in record.items()}


def float_tensors(record: ArrayRecord) -> dict[str, Tensor]:
    """Read arrays that the app has computed, with complex numbers and long doubles as floats. Never write to the result."""
    return {name: _tensor(read_floats(array)) for name, array in record.items()}


def for_app(arrays: ArrayRecord, app_dtypes: Mapping[str, str]) -> ArrayRecord:
    """Return a model with its converted arrays in the app's dtypes; the same record if it has none."""
    if not app_dtypes:
        return arrays
    return record_of((name, restored(array, app_dtypes.get(name))) for name, array in arrays.items())


def shared_tensors(record: ArrayRecord) -> dict[str, Tensor]:
    """Return a model as tensors, converted as by `shared_model`, and cached so that a process decodes it only once.

    Never write to the tensors: they are shared between callers and, where possible, with the record's bytes (`view_dense`). The
    cache is keyed by the identity of the immutable ``data`` bytes.
    """
    return shared_model(record).tensors


def write_npz(model: ArrayRecord, file: Path | BinaryIO) -> None:
    """Write an archive that ``numpy.load`` opens. NumPy lacks bfloat16, which becomes float32 exactly."""
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in model.items():
            (stored,) = each_stored(ArrayRecord({name: _for_numpy(array)}))
            archive.writestr(f"{name}.npy", stored)


def _for_numpy(array: Array) -> Array:
    if array.dtype == "bfloat16":
        return to_array(read(array).values)
    return array


def write_safetensors(model: ArrayRecord, file: Path) -> None:
    """Write a file that ``safetensors`` opens for any framework, straight from the model's bytes; `WireError` if that fails."""
    from safetensors import SafetensorError  # noqa: PLC0415 - a run does not need it
    from safetensors.numpy import save_file  # noqa: PLC0415

    try:
        save_file({name: read(array).view for name, array in model.items()}, file, {"format": "pt"})
    except SafetensorError as error:
        raise WireError(str(error)) from error

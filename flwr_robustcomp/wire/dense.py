"""Conversion between torch tensors and dense Flower Arrays, built on `npy`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Self, cast

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.coding.values import Values, as_tensor
from flwr_robustcomp.compressors.packing.layout import app_shape, from_floats
from flwr_robustcomp.compressors.payload import dtype_name
from flwr_robustcomp.errors import require
from flwr_robustcomp.wire import npy
from flwr_robustcomp.wire.npy import last_bytes, same_bytes

if TYPE_CHECKING:
    from torch import Tensor

__all__ = [
    "LazyArray",
    "LazyTensors",
    "each_stored",
    "float_tensors",
    "for_app",
    "for_numpy",
    "from_arrays",
    "last_bytes",
    "read_dense",
    "record_of",
    "same_bytes",
    "shared_tensors",
    "stored_bytes",
    "to_array",
    "to_arrays",
    "view_dense",
]


def to_array(tensor: Tensor | npt.ArrayLike) -> Array:
    """Serialise a tensor, or an array of NumPy or JAX, as an uncompressed Array: in npy format, or as raw bytes if bfloat16."""
    if hasattr(tensor, "detach"):  # unlike isinstance, this does not import torch
        return npy.write(_stored(cast("Tensor", tensor)))
    values = np.asarray(tensor)
    if values.dtype.name == "bfloat16":  # of ml_dtypes
        return npy.write(npy.Stored(values.view(np.int16), "bfloat16"))
    return npy.write(npy.Stored(values, values.dtype.name))


def _stored(tensor: Tensor) -> npy.Stored:
    tensor, dtype = tensor.detach().cpu(), dtype_name(tensor.dtype)
    return npy.Stored((tensor.view(torch.int16) if dtype == "bfloat16" else tensor).numpy(), dtype)


class LazyTensors(Mapping[str, "Tensor"]):
    """A model as a mapping of tensors, which imports torch only when a tensor is accessed."""

    def __init__(self, model: npy.DenseModel) -> None:
        self.model = model

    def __getitem__(self, name: str) -> Tensor:
        return _tensor(self.model.stored[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self.model)

    def __len__(self) -> int:
        return len(self.model)


def stored_bytes(record: ArrayRecord) -> dict[str, bytes]:
    """Return each Array's bytes by name, without a copy. Bytes are immutable, so callers can detect changes by identity."""
    return {name: array.data for name, array in record.items()}


def each_stored(record: ArrayRecord) -> Iterator[bytes]:
    """Yield each Array's bytes. A `LazyArray` is read when its turn comes."""
    return (array.data for array in record.values())


def for_numpy(tensors: Mapping[str, Tensor]) -> npy.DenseModel:
    """Return a model's tensors as NumPy arrays that share their memory."""
    if isinstance(tensors, LazyTensors):
        return tensors.model
    return npy.DenseModel({name: _stored(tensor) for name, tensor in tensors.items()})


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
        vars(self).update(dtype=name, shape=shape, stype=npy.NUMPY, _read=read, _app_dtype=app_dtype)

    @property
    def data(self) -> bytes:
        """The npy bytes, serialised again on each access."""
        return npy.restored(to_array(self._read()), self._app_dtype).data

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
    entries, stored_dtype = npy.read(array, shape, None if dtype is None else dtype_name(dtype))
    return _tensor(npy.Stored(entries.copy(), stored_dtype))


def view_dense(array: Array, shape: tuple[int, ...] | None = None, dtype: torch.dtype | None = None) -> Tensor:
    """Read a dense Array as `read_dense` does, where possible without a copy.

    Never write to the result: it may share the Array's bytes, which other code treats as immutable.
    """
    return _tensor(npy.read(array, shape, None if dtype is None else dtype_name(dtype)))


def _tensor(stored: npy.Stored) -> Tensor:
    tensor = as_tensor(stored.entries)
    return tensor.view(torch.bfloat16) if stored.dtype == "bfloat16" else tensor


def to_arrays(tensors: Mapping[str, Tensor | npt.ArrayLike] | Sequence[Tensor | npt.ArrayLike]) -> ArrayRecord:
    """Convert a ``state_dict``, or arrays of NumPy or JAX, to an ArrayRecord. Unlike Flower, accept bfloat16.

    The arrays of a list are named "0", "1" and so on, as in Flower.
    """
    if isinstance(tensors, Sequence):
        tensors = {str(number): tensor for number, tensor in enumerate(tensors)}
    for name, tensor in tensors.items():
        require(not isinstance(tensor, Mapping), f"array {name!r}", "a dict", "an array, so flatten nested parameters first")
    return record_of((name, to_array(tensor)) for name, tensor in tensors.items())


def record_of(arrays: Iterable[tuple[str, Array]]) -> ArrayRecord:
    """Build an ArrayRecord from (name, Array) pairs without the copies that its constructor would make."""
    record = ArrayRecord()
    record.update(arrays)
    return record


def from_arrays(record: ArrayRecord) -> dict[str, Tensor]:
    """Read an ArrayRecord into tensors, the inverse of `to_arrays`; also reads ``ArrayRecord(state_dict)``."""
    return {name: read_dense(array) for name, array in record.items()}


def float_tensors(record: ArrayRecord) -> dict[str, Tensor]:
    """Read arrays that the app has computed, with complex numbers and long doubles as floats. Never write to the result."""
    return {name: _tensor(npy.read_floats(array)) for name, array in record.items()}


def for_app(arrays: ArrayRecord, app_dtypes: Mapping[str, str]) -> ArrayRecord:
    """Return a model with its converted arrays in the app's dtypes; the same record if it has none."""
    if not app_dtypes:
        return arrays
    return record_of((name, npy.restored(array, app_dtypes.get(name))) for name, array in arrays.items())


def shared_tensors(record: ArrayRecord) -> dict[str, Tensor]:
    """Return a model as tensors, converted as by `npy.shared_model`, and cached so that a process decodes it only once.

    Never write to the tensors: they are shared between callers and, where possible, with the record's bytes (`view_dense`). The
    cache is keyed by the identity of the immutable ``data`` bytes.
    """
    return npy.shared_model(record).tensors

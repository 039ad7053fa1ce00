"""Tensors as Flower Arrays: Flower's own ``numpy.ndarray``, or, for bfloat16, which numpy lacks, the identity codec."""

from __future__ import annotations

import ast
import math
import re
import struct
from collections.abc import Callable, Mapping
from functools import lru_cache
from io import BytesIO
from types import SimpleNamespace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch
from flwr.app import Array, ArrayRecord
from torch import Tensor

from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.errors import ConfigurationError, WireError
from flwr_robustcomp.wire.packed import IDENTITY, stype_of

__all__ = [
    "LazyArray",
    "VectorBuffer",
    "dense_values",
    "from_arrays",
    "last_bytes",
    "read_dense",
    "same_bytes",
    "shared_tensors",
    "to_array",
    "to_arrays",
    "view_dense",
]

_NUMPY = "numpy.ndarray"
_BFLOAT16 = stype_of(IDENTITY)
_FLOATING: dict[torch.dtype, np.dtype[Any]] = {
    torch.float16: np.dtype(np.float16),
    torch.float32: np.dtype(np.float32),
    torch.float64: np.dtype(np.float64),
}
_MAX_SIDES = 32  # as many as every numpy allows
_MAX_HEADER = 4096  # an honest npy header of plain numbers has about a hundred bytes, and parsed ones are cached
_WARNED_OF = re.compile(rb"\\|[0-9][a-zA-Z]")  # in no honest header; Python 3.12 warns of some on stderr, thread-unsafely muted

_dtype_str = lru_cache(maxsize=64)(str)  # numpy builds a dtype's name anew each time, slower than packing a small array


@lru_cache(maxsize=1024)
def _npy_header(descr: str, shape: tuple[int, ...]) -> bytes:
    """Return the header that numpy writes before an array's bytes; making it costs more than copying a small array."""
    buffer = BytesIO()
    np.lib.format.write_array_header_1_0(buffer, {"descr": descr, "fortran_order": False, "shape": shape})
    return buffer.getvalue()


@lru_cache(maxsize=1024)
def _parse_npy_header(header: bytes) -> tuple[np.dtype[np.generic], Literal["C", "F"], tuple[int, ...], int]:
    """Read dtype, order, shape and length of an npy header, without the allocation that `numpy.load` does on its word."""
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
    return dtype, "F" if fortran else "C", shape, math.prod(shape) * dtype.itemsize


def to_array(tensor: Tensor) -> Array:
    """Write a dense tensor as an Array that `Array.numpy` reads; bfloat16, which numpy lacks, goes by the identity codec."""
    tensor = tensor.detach().cpu().contiguous()
    if tensor.dtype == torch.bfloat16:
        # The identity codec's bytes, but a dense array may hold NaN and infinity, which no payload may.
        return Array("bfloat16", tuple(tensor.shape), _BFLOAT16, tensor.view(torch.int16).numpy().tobytes())
    ndarray = tensor.numpy()
    # Joined, the entries are copied once.
    data = b"".join((_npy_header(ndarray.dtype.str, ndarray.shape), ndarray.reshape(-1).view(np.uint8).data))
    return Array(_dtype_str(ndarray.dtype), ndarray.shape, _NUMPY, data)


class VectorBuffer:
    """A vector of float32 or float64 that is computed in the very bytes that its Array will have.

    An Array needs immutable bytes. `BytesIO` hands its own over without a copy once nothing views them, and copies otherwise.
    """

    def __init__(self, size: int, dtype: torch.dtype) -> None:
        self._size, self._dtype = size, _FLOATING[dtype]
        header = _npy_header(self._dtype.str, (size,))
        self._file = BytesIO(bytes(len(header) + size * dtype.itemsize))
        self._start = self._file.write(header)

    def view(self) -> Tensor:
        """Return the vector, to be written to; zeros at first."""
        return torch.from_numpy(np.frombuffer(self._file.getbuffer(), self._dtype, offset=self._start))

    def finish(self) -> Array:
        """Return the vector as `to_array` would; let go of all views first."""
        return Array(_dtype_str(self._dtype), (self._size,), _NUMPY, self._file.getvalue())


class LazyArray(Array):
    """A dense Array whose bytes are made when they are read; ``read`` must widen bfloat16 to float32."""

    _read: Callable[[], Tensor]

    def __init__(self, like: Tensor, read: Callable[[], Tensor]) -> None:
        dtype = "float32" if like.dtype == torch.bfloat16 else str(like.dtype).removeprefix("torch.")
        vars(self).update(dtype=dtype, shape=tuple(like.shape), stype=_NUMPY, _read=read)

    @property
    def data(self) -> bytes:  # type: ignore[override]
        """The npy bytes, made anew each time."""
        return to_array(self._read()).data


def read_dense(array: Array, shape: tuple[int, ...] | None = None, dtype: torch.dtype | None = None) -> Tensor:
    """Read a dense Array; where shape and dtype are given they are enforced.

    Returns
    -------
    Tensor
        A writable copy.

    Raises
    ------
    WireError
        If the Array is not dense, not of this shape and dtype, or does not have exactly the bytes that its header announces.
    """
    return _read(array, shape, dtype, copy=True)


def view_dense(array: Array, shape: tuple[int, ...] | None = None, dtype: torch.dtype | None = None) -> Tensor:
    """Read a dense Array as `read_dense` does, where possible without a copy.

    The result may share the Array's bytes, which are immutable to everybody else: it is never to be written to.
    """
    return _read(array, shape, dtype, copy=False)


def _read(array: Array, shape: tuple[int, ...] | None, dtype: torch.dtype | None, *, copy: bool) -> Tensor:
    bfloat16 = array.stype == _BFLOAT16 and array.dtype == "bfloat16" and dtype in (None, torch.bfloat16)
    ndarray = _bfloat16_view(array, shape) if bfloat16 else _npy_view(array, shape)
    if copy or not (ndarray.dtype.isnative and ndarray.flags.c_contiguous and ndarray.flags.aligned):
        ndarray = ndarray.astype(ndarray.dtype.newbyteorder("="), order="C")
    if not ndarray.flags.writeable:  # torch does not know read-only memory, and warns of it
        interface = ndarray.__array_interface__
        writeable = {**interface, "data": (interface["data"][0], False)}
        ndarray = np.asarray(SimpleNamespace(__array_interface__=writeable, owner=ndarray))  # numpy keeps the owner alive
    try:
        tensor = torch.from_numpy(ndarray)
    except TypeError as error:
        raise WireError(f"unsupported dtype {ndarray.dtype}") from error
    if bfloat16:
        return tensor.view(torch.bfloat16)
    if dtype is not None and tensor.dtype != dtype:
        raise WireError(f"dtype must be {dtype}, got {tensor.dtype}")
    return tensor


def dense_values(array: Array, shape: tuple[int, ...], dtype: torch.dtype) -> npt.NDArray[Any]:
    """Read a dense floating Array as `view_dense` does, but for numpy: bfloat16 is widened to float32."""
    if dtype == torch.bfloat16:
        return view_dense(array, shape, dtype).float().numpy()
    ndarray = _npy_view(array, shape)
    if ndarray.dtype.newbyteorder("=") != _FLOATING[dtype]:
        raise WireError(f"dtype must be {dtype}, got {ndarray.dtype}")
    return ndarray


def same_bytes(first: Array, second: Array) -> bool:
    """Whether two Arrays hold equal bytes; shared bytes are not read, and others only up to the first difference."""
    return first.data == second.data


def last_bytes(array: Array) -> bytes:
    """Return the end of an Array's bytes: a cheap key that equal Arrays share."""
    return array.data[-64:]


def _bfloat16_view(array: Array, shape: tuple[int, ...] | None) -> npt.NDArray[np.generic]:
    """Check an Array of the identity codec against the wanted shape; return a read-only view of its bytes, as integers."""
    shape = tuple(array.shape) if shape is None else shape
    if 0 not in shape:
        if tuple(array.shape) != shape or min(shape, default=1) < 0 or len(shape) > _MAX_SIDES:
            raise WireError(f"shape must be {shape[:8]} and one that an array can have, got {tuple(array.shape)[:8]}")
        if len(array.data) != 2 * math.prod(shape):
            raise WireError(f"data must be {2 * math.prod(shape)} bytes, got {len(array.data)}")
        return np.frombuffer(array.data, np.int16).reshape(shape)
    if tuple(array.shape) != shape or array.data:
        raise WireError(f"an empty array must be of shape {shape} and have no bytes, got {tuple(array.shape)[:8]}")
    try:
        return np.empty(shape, np.int16)
    except ValueError as error:  # of sides that are negative, or that numpy cannot multiply
        raise WireError("a shape must be one that an array can have") from error


def _npy_view(array: Array, shape: tuple[int, ...] | None) -> npt.NDArray[np.generic]:
    """Check an npy Array against its own header and the wanted shape; return a read-only view of its bytes."""
    if array.stype != _NUMPY:
        raise WireError(f"stype must be {_NUMPY!r}, got {array.stype[:64]!r}")
    data = array.data
    if data[:6] != b"\x93NUMPY" or data[6:8] not in (b"\x01\x00", b"\x02\x00"):
        raise WireError("not an npy array of version 1 or 2")
    start, length = (10, "<H") if data[6] == 1 else (12, "<I")
    if len(data) < start or (header_size := struct.unpack_from(length, data, 8)[0]) > min(_MAX_HEADER, len(data) - start):
        raise WireError("truncated or over-long npy header")
    np_dtype, order, np_shape, size = _parse_npy_header(bytes(data[start : start + header_size]))
    if shape is not None and np_shape != shape:
        raise WireError(f"shape must be {shape}, got {np_shape[:8]}")
    if len(data) - start - header_size != size:
        raise WireError("length does not match the npy header")
    ndarray = np.frombuffer(data, np_dtype, offset=start + header_size) if size else np.empty(0, np_dtype)
    try:
        return ndarray.reshape(np_shape, order=order)
    except ValueError as error:  # of no entries, and of sides that numpy cannot multiply
        raise WireError("npy header must announce a shape that an array can have") from error


def to_arrays(tensors: Mapping[str, Tensor]) -> ArrayRecord:
    """Write tensors (a ``state_dict``) as an ArrayRecord; without bfloat16 it reads like ``ArrayRecord(state_dict)``."""
    record = ArrayRecord()
    for name, tensor in tensors.items():
        record[name] = to_array(tensor)
    return record


def from_arrays(record: ArrayRecord) -> dict[str, Tensor]:
    """Read an ArrayRecord into tensors, the inverse of `to_arrays`; also reads ``ArrayRecord(state_dict)``."""
    return {name: read_dense(array) for name, array in record.items()}


_MODEL: OneSlot[dict[str, Tensor]] = OneSlot()


def shared_tensors(record: ArrayRecord) -> dict[str, Tensor]:
    """Read the model that many nodes of one process received, once for all of them.

    Notes
    -----
    The tensors are shared between callers and, where possible, with the record's own bytes (`view_dense`): they are never to
    be written to. What tells a model is the identity of the immutable ``data`` bytes.
    """
    form = [(name, array.dtype, array.shape, array.stype) for name, array in record.items()]
    return _MODEL.get([array.data for array in record.values()], form, lambda: _readable(record))


def _readable(record: ArrayRecord) -> dict[str, Tensor]:
    try:
        return {name: view_dense(array) for name, array in record.items()}
    except WireError as error:
        raise ConfigurationError(f"the model cannot be read: {error}") from error

"""`Form`, the conversion between named tensors and a loop's flat vectors, lists of arrays or state dicts."""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS, app_dtype_of, to_floats
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name
from flwr_robustcomp.construction import copied
from flwr_robustcomp.errors import ConfigurationError, require

__all__ = ["Form"]

_Kind = Literal["flat vector", "list of arrays", "state dict"]
_ARRAY = Tensor | np.ndarray | np.generic


@dataclass(frozen=True)
class Form:
    """The container of a run's models or updates, and the names and shapes of their arrays, and which of them hold floats.

    The arrays of a list, and the parts of a flat vector, are named "0", "1", ... Complex arrays are read as pairs of floats.
    """

    kind: _Kind
    shapes: Mapping[str, tuple[int, ...]] = field(hash=False)
    floating: frozenset[str]
    complex: frozenset[str] = frozenset()

    @classmethod
    def of(cls, label: str, value: object) -> Form:
        """Return the form of a model or update. Raise `ConfigurationError`, which calls it ``label``, if it has none."""
        kind = _kind_of(label, value)
        arrays = _arrays_of(value)
        for name, array in arrays.items():
            require(isinstance(name, str), f"a key of {label}", type(name).__name__, "a string")
            _require_array(_label_of(label, kind, name), array)
        complex_names = frozenset(name for name, array in arrays.items() if _is_complex(array))
        if kind == "flat vector":
            shape = tuple(arrays["0"].shape)
            require(0 not in shape, f"the shape of {label}", shape, "(d,) with d at least 1")
            return cls(kind, {"0": (math.prod(shape),)}, frozenset(arrays), complex_names)
        floating = complex_names.union(name for name, array in arrays.items() if "float" in _dtype_of(array))
        require(bool(floating), f"the number of floating arrays in {label}", 0, "at least 1")
        return cls(kind, {name: tuple(array.shape) for name, array in arrays.items()}, floating, complex_names)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as built-in values."""
        return {
            "kind": self.kind,
            "shapes": dict(self.shapes),
            "floating": sorted(self.floating),
            "complex": sorted(self.complex),
        }

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any]) -> Form:
        """Return the form that `to_dict` describes."""
        return cls(fields["kind"], dict(fields["shapes"]), frozenset(fields["floating"]), frozenset(fields["complex"]))

    def with_shapes(self, shapes: Sequence[tuple[int, ...]] | None) -> Form:
        """Apply the setting ``shapes``. It splits a flat vector, and must agree with any other form."""
        if shapes is None:
            return self
        if self.kind == "flat vector":
            named = {str(i): shape for i, shape in enumerate(shapes)}
            return replace(self, shapes=named, floating=frozenset(named), complex=frozenset(named if self.complex else ()))
        names = [*self.shapes, *(f"shapes[{index}]" for index in range(len(self.shapes), len(shapes)))]
        if difference := array_differences(self.shapes, dict(zip(names, shapes, strict=False))):
            raise ConfigurationError(f"shapes must be left out, or be those of the {self.kind}, but the list {difference}")
        return self

    def read(self, label: str, value: object) -> dict[str, Tensor]:
        """Return the arrays as tensors on the CPU, which may share their memory. Raise `ConfigurationError` unless they fit."""
        require(_kind_of(label, value) == self.kind, label, type(value).__name__, f"a {self.kind}, like the others")
        arrays = _arrays_of(value)
        if self.kind == "flat vector":
            lengths = [math.prod(shape) for shape in self.shapes.values()]
            parts = torch.split(_tensor(label, value, (sum(lengths),), self._dtypes("0")), lengths)
            named = zip(self.shapes.items(), parts, strict=True)
            return {name: part.reshape((*shape, *part.shape[1:])) for (name, shape), part in named}
        tensors = {}
        require(len(arrays) == len(self.shapes), f"the number of arrays in {label}", len(arrays), str(len(self.shapes)))
        for name, shape in self.shapes.items():
            tensors[name] = _tensor(_label_of(label, self.kind, name), arrays.get(name), shape, self._dtypes(name))
        return tensors

    def _dtypes(self, name: str) -> Sequence[str]:
        """Return the names of the dtypes that an array may have."""
        if name in self.complex:
            return COMPLEX
        if name in self.floating:
            return (*DTYPE_NAMES, "longdouble")
        return INTEGERS

    def types_of(self, value: object) -> Hashable:
        """Return the classes, dtypes and devices in a value that fits this form."""
        arrays = _arrays_of(value).values()
        return type(value), *((type(array), _dtype_of(array), str(getattr(array, "device", "cpu"))) for array in arrays)

    def write(self, tensors: Mapping[str, Tensor], like: Any) -> Any:
        """Return a copy of the tensors with the container, classes, dtypes and devices of ``like``, which fits this form."""
        if self.kind == "flat vector":
            return _converted(torch.cat([tensors[name].reshape(-1) for name in self.shapes]), like)
        arrays = {name: _converted(tensors[name], array) for name, array in _arrays_of(like).items()}
        if isinstance(like, dict):
            state_dict = copied(like)  # with its class, and PyTorch's versions of the modules
            state_dict.update(arrays)
            return state_dict
        if isinstance(like, Mapping):
            return arrays
        if isinstance(like, tuple):
            return tuple(arrays.values())
        return list(arrays.values())


def _kind_of(label: str, value: object) -> _Kind:
    if isinstance(value, Tensor | np.ndarray):
        return "flat vector"
    if isinstance(value, list | tuple):
        return "list of arrays"
    if isinstance(value, Mapping):
        return "state dict"
    raise ConfigurationError(f"{label} must be a flat vector, a list of arrays or a state dict, got {type(value).__name__!r}")


def _arrays_of(value: object) -> Mapping[str, Any]:
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return {str(i): array for i, array in enumerate(value)}
    return {"0": value}


def _label_of(label: str, kind: _Kind, name: str) -> str:
    if kind == "state dict":
        return f"{label}[{name!r}]"
    return f"{label}[{name}]"


def _dtype_of(array: Any) -> str:
    if isinstance(array, Tensor):
        return dtype_name(array.dtype)
    return app_dtype_of(array) or str(array.dtype.name)


def _is_complex(array: Any) -> bool:
    return _dtype_of(array) in COMPLEX


def _require_array(label: str, array: object) -> None:
    require(isinstance(array, _ARRAY), label, type(array).__name__, "a NumPy array or a tensor")


def _tensor(label: str, array: Any, shape: tuple[int, ...], dtypes: Sequence[str]) -> Tensor:
    _require_array(label, array)
    dtype = _dtype_of(array)
    require(tuple(array.shape) == shape, f"the shape of {label}", tuple(array.shape), f"{shape} to fit the run's arrays")
    require(dtype in dtypes, f"the dtype of {label}", dtype, f"one of {', '.join(dtypes)}")
    if isinstance(array, Tensor):
        tensor = array.detach().cpu().to_dense()
        return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    values = np.require(array, dtype, requirements=["C_CONTIGUOUS", "WRITEABLE", "ENSUREARRAY"])
    return torch.from_numpy(values if app_dtype_of(values) is None else to_floats(values))


def _converted(tensor: Tensor, like: Any) -> Any:
    if _is_complex(like):
        tensor = torch.complex(*tensor.reshape(*like.shape, 2).unbind(-1))
    if isinstance(like, Tensor):
        return tensor.to(like.device, like.dtype, copy=True)
    array = tensor.numpy().astype(like.dtype)
    if isinstance(like, np.generic):
        return array[()]
    return array

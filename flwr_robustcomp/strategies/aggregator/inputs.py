"""The inputs of an `Aggregator`: their form, their validation, and whether they are whole models.

Recognises whole models that were passed to an `Aggregator` as updates. No test can always tell them from updates that agree and
change slowly, so nothing is refused. The aggregator measures such vectors from its last result instead of from zero, which
gives a robust mean of either kind, and `within_both_bounds` keeps the bound on its length for either kind.
"""

from __future__ import annotations

import contextlib
import math
import statistics
import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from typing import Any, Literal, cast

import numpy as np
import numpy.typing as npt
import torch
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.compressors.packing.layout import COMPLEX, INTEGERS, Layout, app_dtype_of, to_floats
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.compressors.payload import DTYPE_NAMES, dtype_name
from flwr_robustcomp.construction import copied
from flwr_robustcomp.defence.sums import is_finite_model
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import ConfigurationError, in_words, printable, require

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


def plain(value: Any) -> Any:
    """Convert from NumPy or torch to Python. A tensor would not do as an id, because equal ones have different hashes."""
    return value.tolist() if isinstance(value, Tensor | np.ndarray | np.generic) else value


def listed(field: str, values: Iterable[Any]) -> list[Any]:
    """Return the values as a list; raise `ConfigurationError` if there are none, or they have no order."""
    require(np.iterable(values) and not isinstance(values, str | Mapping | set), field, type(values).__name__, "a sequence")
    items = list(values)
    require(bool(items), f"the number of {field}", 0, "at least 1")
    return items


def one_for_each(field: str, values: Iterable[Any], count: int) -> list[Any]:
    """Return a list of ``count`` plain values; raise `ConfigurationError` for another number."""
    items = listed(field, values)
    require(len(items) == count, f"the number of {field}", len(items), f"{count}, one for each vector")
    return [plain(value) for value in items]


def checked_shapes(shapes: Iterable[Sequence[int]]) -> list[tuple[int, ...]]:
    """Return the setting ``shapes`` as tuples of integers, or raise `ConfigurationError`."""
    items = listed("shapes", plain(shapes))
    for i, shape in enumerate(items):
        require(isinstance(shape, Sequence), f"shapes[{i}]", type(shape).__name__, "a tuple, such as (10, 784)")
        require(all(isinstance(side, Integral) and int(side) >= 0 for side in shape), f"shapes[{i}]", shape, "integers from 0")
    return [tuple(map(int, shape)) for shape in items]


def checked_nodes(nodes: Iterable[Hashable] | None, count: int) -> list[Hashable]:
    """Return ``count`` distinct ids, by default the positions, or raise `ConfigurationError`."""
    if nodes is None:
        return list(range(count))
    items = one_for_each("nodes", nodes, count)
    seen = set()
    for i, node in enumerate(items):
        require(isinstance(node, Hashable) and node not in seen, f"nodes[{i}]", node, "a hashable id that no other vector has")
        seen.add(node)
    return items


_NO_MESSAGE = cast("Message", None)
"""No default stage reads an update's message."""


@dataclass
class Inputs:
    """A round's inputs by their positions: the ``arrays`` and ``sizes`` of those that vote, and why others are ``malformed``.

    ``usual`` is a well-formed input with the most common classes and dtypes, so that no single node chooses the result's.
    """

    arrays: dict[int, dict[str, Tensor]] = field(default_factory=dict)
    sizes: dict[int, float] = field(default_factory=dict)
    malformed: dict[int, str] = field(default_factory=dict)
    abstentions: int = 0
    usual: Any = None


def common_form(vectors: Sequence[object]) -> Form:
    """Return the most common form of the inputs; raise `ConfigurationError` if none has any."""
    forms = []
    for vector in vectors:
        with contextlib.suppress(Exception):  # `read_inputs` rejects it
            forms.append(Form.of("", vector))
    if not forms:
        return Form.of("vectors[0]", vectors[0])
    return statistics.mode(forms)


def read_inputs(form: Form, vectors: Sequence[object], sizes: Sequence[Any]) -> Inputs:
    """Read the inputs. If half are malformed, the loop is at fault and no minority of nodes: raise `ConfigurationError`."""
    inputs = Inputs()
    by_types: dict[object, list[object]] = {}
    for i, (vector, size) in enumerate(zip(vectors, sizes, strict=True)):
        abstains = is_number(size) and size == 0
        if abstains:
            inputs.abstentions += 1
        try:
            with _reading(f"sizes[{i}]"):
                require(is_number(size) and 0 <= size <= sys.float_info.max, f"sizes[{i}]", size, "a finite number from 0")
            with _reading(f"vectors[{i}]"):
                arrays = form.read(f"vectors[{i}]", vector)
                by_types.setdefault(form.types_of(vector), []).append(vector)
        except ConfigurationError as error:
            if not abstains:
                inputs.malformed[i] = printable(str(error))
            continue
        if not abstains:
            inputs.arrays[i] = arrays
            inputs.sizes[i] = float(size)
    if 2 * len(inputs.malformed) >= len(vectors):
        raise ConfigurationError(next(iter(inputs.malformed.values())))
    if by_types:
        inputs.usual = max(by_types.values(), key=len)[0]
    return inputs


@contextlib.contextmanager
def _reading(label: str) -> Iterator[None]:
    """Turn any exception that a node's object causes into a `ConfigurationError`."""
    try:
        yield
    except ConfigurationError:
        raise
    except Exception as error:
        raise ConfigurationError(f"{label} must be readable, got {in_words(error)}") from error


class UpdateReader:
    """Makes updates of the nodes' arrays, as a client's mod does. They are whole models if ``whole``, and else updates.

    ``start`` is the round's model, with the arrays that are no buffers in the precision of the arithmetic.
    """

    def __init__(self, start: Mapping[str, Tensor], *, whole: bool, detects_statistics: bool) -> None:
        self.start = start
        self.layout = Layout.of(start)
        self._weights = self.layout.flatten(start) if whole else None
        self._exact: list[str] = []  # as in a run, they keep their place in the vector, with zeros
        if detects_statistics:
            buffers = Roles(start).buffers
            self._exact = [slot.name for slot in self.layout.compressed if slot.name in buffers]

    def __call__(self, node: int, arrays: Mapping[str, Tensor], size: float) -> Update | Rejection:
        """Return a node's update, or why it is rejected."""
        vector = self.layout.flatten(arrays)  # (d,)
        if self._weights is not None:
            vector = torch.where(vector == self._weights, 0, self._weights - vector)  # a mask's -inf has not moved
        for slot in self.layout.compressed:
            if slot.name in self._exact:
                vector[slot.start : slot.stop] = 0
        buffers = {slot.name: arrays[slot.name].to(slot.dtype) for slot in self.layout.uncompressed}
        exact = {name: arrays[name].to(self.layout.dtype) for name in self._exact}
        if not (np.isfinite(vector.numpy()).all() and is_finite_model(buffers | exact, self.start)):
            return Rejection(node, Reason.WIRE, "its values are not finite")
        payloads = (Identity().compress(vector),)
        return Update(_NO_MESSAGE, node, payloads, buffers, reported_norm=None, metrics={}, weight=size, exact=exact)


Sample = npt.NDArray[np.float64]

WATCHED_ROUNDS = 10
"""Only a run's first rounds tell. Later, a long client momentum changes as little from round to round as a model does."""

_SAMPLE = 4096
_LARGE_PRIME = 2_147_483_647  # as a stride it does not line up with the rows of a matrix
_FEWEST_ENTRIES = 32

# Networks after up to 100 local steps of SGD or Adam met all limits within ten rounds. Full-batch gradients, momenta and
# updates of IID nodes missed at least one.
_LARGEST_CHANGE = 0.1
_LARGEST_CONTRAST = 1.8
_LEAST_COSINE = -0.1


def sample_of(vector: Tensor) -> Sample:
    """Return a copy of some entries of a vector of shape (d,), at places that depend only on d."""
    places = np.arange(min(len(vector), _SAMPLE), dtype=np.int64) * _LARGE_PRIME % len(vector)
    return vector.numpy()[places].astype(np.float64)


def are_near(samples: Sequence[Sample], last_result: Sample) -> bool:
    """Whether most vectors are nearer to the last result than to zero, so that limits around it are the tighter ones."""
    with np.errstate(all="ignore"):  # an attacker's values may overflow
        nearer = sum(bool(np.linalg.norm(sample - last_result) < np.linalg.norm(sample)) for sample in samples)
    return 2 * nearer > len(samples)


def look_like_models(samples: Sequence[Sample], last_result: Sample) -> bool:
    """Whether the nodes seem to have trained the last result, given a `sample_of` it and of each of their vectors.

    Gradients of IID nodes can resemble the last result too. So all of these must hold:

    1. A typical entry has changed by a small part of its value.
    2. Large entries have changed hardly more than small ones. A weight's size says little about its gradient, whereas the
       noise of a gradient's entry, and the growth of a momentum's, go with its size.
    3. The vectors have moved, but not towards zero, as gradients do on the way to an optimum.

    Medians over the nodes limit what a minority can do to this test. It does not ask that the changes add up over the rounds,
    because an attacker can hold an undefended model in place.
    """
    used = np.flatnonzero(last_result)
    if len(used) < _FEWEST_ENTRIES or not samples:
        return False
    ascending = used[np.argsort(abs(last_result[used]))]
    before = last_result[ascending]  # (k,)
    with np.errstate(all="ignore"):  # an attacker's values may overflow
        changes = np.stack(samples)[:, ascending] - before  # (m, k)
        distances = np.median(abs(changes), axis=0)
        is_near = np.median(distances / abs(before)) < _LARGEST_CHANGE
        of_small, of_large = np.array_split(distances, 2)
        is_even = np.median(of_large) <= _LARGEST_CONTRAST * np.median(of_small)
        drift = np.median(changes, axis=0)
        keeps_length = drift @ before > _LEAST_COSINE * np.linalg.norm(drift) * np.linalg.norm(before)
    return bool(is_near and is_even and keeps_length)


def within_both_bounds(result: Tensor, last_result: Tensor, vectors: Iterable[Tensor], attackers: int, bound: float) -> Tensor:
    """Return a ``result`` that was defended as a change to the last one, so that it is also a bounded mean of updates.

    It is then at most ``bound`` times as long as the longest honest vector. It lies no further from the last result than
    before, or than the furthest honest vector. All tensors have shape (d,), and more than 2 ``attackers`` vectors must come.
    """
    lengths, distances = [], []
    for vector in vectors:
        lengths.append(_length(vector))
        distances.append(_length(vector - last_result))
    radius = max(bound, 1.0) * sorted(lengths)[-1 - attackers]
    if _length(result) <= radius:
        return result
    reach = max(_length(result - last_result), sorted(distances)[-1 - attackers])
    shortened = _shortened(result, radius)
    distance = _length(shortened - last_result)
    if distance <= reach:
        return shortened

    # Some vector is neither among the longest nor among the furthest, so the nearest point within the radius is within reach.
    nearest = _shortened(last_result, radius)
    least = _length(nearest - last_result)
    if least >= reach:
        return nearest
    return torch.lerp(nearest, shortened, (reach - least) / (distance - least))


def _length(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))


def _shortened(vector: Tensor, radius: float) -> Tensor:
    length = _length(vector)
    return vector if length <= radius else vector * (radius / length)

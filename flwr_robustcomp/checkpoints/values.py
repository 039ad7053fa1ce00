"""The app's values in a checkpoint, with the objects that they share.

A value is a JSON scalar or ``[kind, content]``. A mutable object stands once in a table, as ``[origin, value]``, and each name
for it is ``["ref", number]``. Its origin is its path in `Origins`, or null. Its value is null if the run has not changed it.
"""

from __future__ import annotations

import base64
import copy
import functools
import inspect
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy
from torch.nn import Module, Parameter
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from flwr_robustcomp import wire
from flwr_robustcomp.strategies.flower.builtin import is_of_the_app
from flwr_robustcomp.strategies.flower.hooks import is_hook

MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}
"""The mappings that a checkpoint constructs without arguments, by name."""

_MUTABLE = frozenset({*MAPPINGS.values(), defaultdict, list, set, deque, np.ndarray, torch.UntypedStorage})
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})


def is_stateless(value: object) -> bool:
    """Whether a value is code, a Grid or a strategy, which a resumed run has anew or restores by itself."""
    return inspect.isroutine(value) or isinstance(value, type | Grid | Strategy) or is_hook(value)


def has_state_dict(value: object) -> bool:
    """Whether an object saves and loads its own state, as torch's do."""
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def is_plain_class(kind: type) -> bool:
    """Whether a class and its bases are the app's own, and keep all state in ``__dict__``."""
    if kind is SimpleNamespace:
        return True
    return kind is not object and all(is_of_the_app(base) and "__slots__" not in vars(base) for base in kind.__mro__[:-1])


def is_mutable(value: object) -> bool:
    """Whether a checkpoint holds a value with its identity, because a change to it shows under all its names."""
    if type(value) in _MUTABLE or isinstance(value, torch.Tensor):
        return True
    return type(value) not in _SCALARS and not is_stateless(value) and (has_state_dict(value) or is_plain_class(type(value)))


def driven_by(value: object) -> list[Any]:
    """Return what an object changes without having it in its ``state_dict``."""
    if isinstance(value, LRScheduler):
        return [value.optimizer]
    if isinstance(value, Optimizer):
        return [parameter for group in value.param_groups for parameter in group["params"]]
    return []


def memory_of(value: Any) -> Any:
    """Return a tensor's storage, or the contiguous array of which a NumPy array is a view; otherwise None."""
    if type(value) in (torch.Tensor, Parameter) and value.layout == torch.strided:
        return value.untyped_storage()
    if type(value) is np.ndarray and type(value.base) is np.ndarray and value.base.flags.forc:
        return value.base
    return None


def _parts_of(value: Any) -> Mapping[Any, Any]:
    if (memory := memory_of(value)) is not None:
        return {"memory": memory}
    if type(value) in (list, tuple, deque):
        return dict(enumerate(value))
    if type(value) in (defaultdict, *MAPPINGS.values()):
        return dict(value.items())
    if isinstance(value, Module):
        return dict((*value.named_children(), *value.named_parameters(recurse=False), *value.named_buffers(recurse=False)))
    if has_state_dict(value):
        return dict(enumerate(driven_by(value)))
    return vars(value) if is_plain_class(type(value)) else {}


def references(variables: Mapping[str, object]) -> Iterator[tuple[str, Any]]:
    """Yield each reference to a mutable object that the variables reach, with its path, as ``strategy.models[0]``."""
    pending = deque(variables.items())
    seen: set[int] = set()
    while pending:
        path, value = pending.popleft()
        if is_mutable(value):
            yield path, value
        elif type(value) is not tuple:
            continue
        if id(value) not in seen:
            seen.add(id(value))
            pending.extend((f"{path}[{key!r}]", part) for key, part in _parts_of(value).items() if type(part) not in _SCALARS)


class Origins:
    """The objects that the app held before its first round, each with its path at that time.

    A resumed app builds them anew, and may also hold them where no checkpoint looks. So exactly these are restored in place.
    """

    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}
        self._paths: dict[int, str] = {}

    def add(self, variables: Mapping[str, object]) -> None:
        """Note what these variables hold now. An object keeps the first path that it was found at."""
        for path, value in references(variables):
            self.objects[path] = value
            if self.path_of(value) is None:
                self._paths[id(value)] = path

    def path_of(self, value: object) -> str | None:
        """Return an object's path; None if the run has made it."""
        path = self._paths.get(id(value))
        return path if path is not None and self.objects[path] is value else None


_COLLECTIONS = {kind.__name__: kind for kind in (list, set, tuple, frozenset)}
_FACTORIES = {kind.__name__: kind for kind in (int, float, list, dict, set)}


class Encoder:
    """Encodes the ``changed`` ones of the ``variables``, into its ``table`` and ``arrays``.

    The ``outer`` objects, such as the model, are saved elsewhere, so only their names are written.
    """

    def __init__(
        self, variables: Mapping[str, object], changed: Collection[str], origins: Origins, outer: Mapping[str, object]
    ) -> None:
        self.table: list[Any] = []
        self.arrays: dict[str, Array] = {}
        self._origins = origins
        self._outer = {id(value): name for name, value in outer.items()}
        self._numbers: dict[int, tuple[int, object]] = {}  # with each object, so that no other gets its id
        unchanged = {name: value for name, value in variables.items() if name not in changed}
        self._unchanged = {id(value) for _, value in references(unchanged)} if changed else set()
        self._counts = Counter(id(value) for _, value in references(variables if changed else {}))

    def add(self, value: object) -> Any:
        """Return a value as JSON, or raise TypeError for one that `Decoder` could not give back, and keep nothing of it.

        That includes random generators, because noise that is drawn twice can be subtracted.
        """
        objects = len(self.table)
        arrays = len(self.arrays)
        try:
            return self._encode(value)
        except BaseException:
            del self.table[objects:]
            self._numbers = dict(list(self._numbers.items())[:objects])
            self.arrays = dict(list(self.arrays.items())[:arrays])
            raise

    def _encode(self, value: Any) -> Any:
        if not is_mutable(value):
            return self._immutable(value)
        origin = self._origins.path_of(value)
        if origin is None and id(value) in self._outer:
            return ["outer", self._outer[id(value)]]
        if id(value) not in self._numbers:
            self._numbers[id(value)] = (len(self.table), value)
            entry: list[Any] = [origin, None]
            self.table.append(entry)
            if origin is None or id(value) not in self._unchanged:
                entry[1] = self._mutable(value, origin)
        return ["ref", self._numbers[id(value)][0]]

    def _store(self, array: Array) -> str:
        name = str(len(self.arrays))
        self.arrays[name] = array
        return name

    def _immutable(self, value: Any) -> Any:
        kind = type(value)
        if value is None or kind in (bool, int, float, str):
            return value
        if kind is bytes:
            return ["bytes", base64.b64encode(value).decode("ascii")]
        if isinstance(value, Path):
            return ["path", str(value)]
        if isinstance(value, Array):
            return ["array", self._store(value)]
        if isinstance(value, np.generic) and not value.dtype.hasobject:
            return ["scalar", self._store(Array(np.asarray(value)))]
        if kind in (tuple, frozenset):
            return [kind.__name__, list(map(self._encode, value))]
        if is_stateless(value):
            return ["stateless", None]
        raise TypeError(f"a checkpoint cannot hold a {kind.__name__}")

    def _mutable(self, value: Any, origin: str | None) -> Any:
        kind = type(value)
        if isinstance(value, torch.Tensor):
            return self._tensor(value, origin)
        if kind is torch.UntypedStorage:
            return ["storage", self._dense(torch.empty(0, dtype=torch.uint8, device=value.device).set_(value))]
        if kind is np.ndarray:
            return self._ndarray(value, origin)
        if kind in MAPPINGS.values():
            return [kind.__name__, self._pairs(value)]
        if kind in (list, set):
            return [kind.__name__, list(map(self._encode, value))]
        if kind is deque:
            return ["deque", [value.maxlen, ["list", list(map(self._encode, value))]]]
        if kind is defaultdict:
            factory = value.default_factory.__name__ if value.default_factory in _FACTORIES.values() else None
            return ["defaultdict", [factory, ["dict", self._pairs(value)]]]
        if has_state_dict(value):
            state = value.state_dict(keep_vars=True) if _is_plain_module(value) else value.state_dict()
            return ["state_dict", [kind.__name__, self._encode(state), ["list", list(map(self._encode, driven_by(value)))]]]
        return ["object", [kind.__module__, kind.__qualname__, ["dict", self._pairs(vars(value))]]]

    def _pairs(self, mapping: Mapping[Any, Any]) -> list[Any]:
        return [[self._encode(key), self._encode(item)] for key, item in mapping.items()]

    def _is_shared(self, memory: object) -> bool:
        return memory is not None and self._counts[id(memory)] > 1

    def _ndarray(self, array: Any, origin: str | None) -> Any:
        if array.dtype.hasobject:
            raise TypeError("a checkpoint cannot hold an array of objects")
        memory = memory_of(array)
        if origin is None and self._is_shared(memory):
            offset = array.ctypes.data - memory.ctypes.data
            return ["ndarray view", [self._encode(memory), array.dtype.str, array.shape, array.strides, offset]]
        return ["ndarray", self._store(Array(array))]

    def _dense(self, tensor: torch.Tensor) -> Any:
        return ["tensor", [self._store(wire.to_array(tensor.detach().cpu())), str(tensor.device)]]

    def _tensor(self, tensor: torch.Tensor, origin: str | None) -> Any:
        memory = memory_of(tensor)
        has_first_memory = origin is not None and self._origins.objects.get(f"{origin}['memory']") is memory
        if not has_first_memory and self._is_shared(memory):
            dtype = str(tensor.dtype).removeprefix("torch.")
            data = ["tensor view", [self._encode(memory), dtype, tensor.shape, tensor.stride(), tensor.storage_offset()]]
        else:
            data = self._dense(tensor)
        return ["torch", [data, isinstance(tensor, Parameter), tensor.requires_grad and tensor.is_leaf, has_first_memory]]


def _is_plain_module(value: object) -> bool:
    """Whether an object is a torch module with the standard ``state_dict``, which can give and take its very tensors."""
    return all(getattr(type(value), name, None) is getattr(Module, name) for name in ("state_dict", "load_state_dict"))


class Decoder:
    """Gives back the values of an `Encoder`. An object with an origin is filled in place, and any other is made anew.

    ``kept`` are the variables that stay as they are.
    """

    def __init__(
        self,
        table: list[Any],
        arrays: Mapping[str, Array],
        origins: Origins,
        outer: Mapping[str, object],
        kept: Mapping[str, object],
    ) -> None:
        self._table = table
        self._arrays = arrays
        self._outer = outer
        self._decoded: dict[int, Any] = {}
        self._taken = {id(value): (value, None) for _, value in references(kept)}  # each with what fills it
        self._targets: dict[int, Any] = {}
        filled: set[int] = set()
        for number, (origin, _) in enumerate(table):
            target = origins.objects.get(origin)
            if target is not None and id(target) not in filled:
                filled.add(id(target))
                self._targets[number] = target
                self._taken[id(target)] = (target, None)

    def decode(self, encoded: Any, current: Any = None) -> Any:
        """Return a value. ``current``, which stands in its place now, lends it what only the app can construct.

        Raises TypeError if that is not enough.
        """
        if not isinstance(encoded, list):
            return encoded
        kind, content = encoded
        match kind:
            case "ref":
                return self._referred(content, current)
            case "outer":
                return self._outer[content]
            case "bytes":
                return base64.b64decode(content, validate=True)
            case "path":
                return Path(content)
            case "array":
                return self._arrays[content]
            case "scalar":
                return self._arrays[content].numpy()[()]
            case "tuple" | "frozenset":
                return _COLLECTIONS[kind](self._items(content, current))
            case "stateless":
                return current
            case "ndarray" | "ndarray view" | "tensor" | "tensor view":
                is_trained = isinstance(current, torch.Tensor) and current.requires_grad  # an optimiser may hold it
                return self._array(kind, content, self._take(current, encoded) if is_trained else None)
        return self._object(kind, content, self._take(current, encoded), current, None)  # one without an entry in the table

    def _take(self, current: Any, encoded: Any) -> Any:
        """Return an object for reuse, unless it must hold something else; otherwise None."""
        content = self._with_arrays(encoded)
        _, first_content = self._taken.setdefault(id(current), (current, content))
        return current if first_content == content else None

    def _with_arrays(self, encoded: Any) -> Any:
        if isinstance(encoded, list):
            return list(map(self._with_arrays, encoded))
        return self._arrays.get(encoded, encoded)

    def _referred(self, number: int, current: Any) -> Any:
        if number in self._decoded:
            return self._decoded[number]
        origin, encoded = self._table[number]
        target = self._targets.get(number)
        if encoded is None:
            if target is None:
                raise TypeError(f"the app no longer has {origin}")
            return target
        if target is None and _holds_code(current):  # a copy's closures would still refer to this object
            target = self._take(current, ["ref", number])
        kind, content = encoded
        self._decoded[number] = self._object(kind, content, target, current if target is None else target, number)
        return self._decoded[number]

    def _object(self, kind: str, content: Any, target: Any, current: Any, number: int | None) -> Any:
        """Return a mutable object: the ``target`` if it is of that kind, or else a new one."""

        def begun(value: Any) -> Any:
            if number is not None:  # its parts may refer to it
                self._decoded[number] = value
            return value

        def fitting(type_: type, *arguments: Any) -> Any:
            return begun(target if type(target) is type_ else type_(*arguments))

        if kind in MAPPINGS:
            return self._mapping(fitting(MAPPINGS[kind]), content, current)
        match kind:
            case "list" | "set":
                return self._refilled(fitting(_COLLECTIONS[kind]), content, current)
            case "deque":
                maxlen, (_, items) = content
                return self._refilled(fitting(deque, (), maxlen), items, current)
            case "defaultdict":
                name, (_, pairs) = content
                factory = _FACTORIES.get(name) or getattr(current, "default_factory", None)
                if factory is None and type(current) is not defaultdict:
                    raise TypeError("a checkpoint cannot construct a defaultdict with that factory")
                return self._mapping(fitting(defaultdict, factory), pairs, current)
            case "object":
                module, name, (_, pairs) = content
                instance = begun(target if type(target).__qualname__ == name else _blank(module, name, current))
                self._mapping(vars(instance), pairs, getattr(current, "__dict__", None))
                return instance
            case "state_dict":
                name, state, driven = content
                if type(current).__name__ != name:
                    raise TypeError(f"a checkpoint cannot construct a {name}")
                return self._loaded(begun(copy.deepcopy(current) if target is None else target), state, driven[1])
            case "storage":
                storage = self.decode(content).untyped_storage()
                return storage if target is None else target.copy_(storage)
            case "torch":
                return self._tensor(content, target)
        return self._array(kind, content, target)

    def _items(self, content: list[Any], current: Any) -> list[Any]:
        former = dict(enumerate(current)) if isinstance(current, list | tuple) else {}
        return [self.decode(item, former.get(index)) for index, item in enumerate(content)]

    def _refilled(self, collection: Any, content: list[Any], current: Any) -> Any:
        items = self._items(content, current)
        collection.clear()
        (collection.update if isinstance(collection, set) else collection.extend)(items)
        return collection

    def _mapping(self, mapping: Any, pairs: list[Any], current: Any) -> Any:
        former = current if isinstance(current, Mapping) else {}
        items = {}
        for encoded_key, encoded_item in pairs:
            key = self.decode(encoded_key)
            has_factory = isinstance(mapping, defaultdict) and mapping.default_factory is not None
            items[key] = self.decode(encoded_item, mapping[key] if has_factory else former.get(key))
        mapping.clear()
        mapping.update(items)
        return mapping

    @torch.no_grad()
    def _array(self, kind: str, content: Any, target: Any) -> Any:
        match kind:
            case "ndarray":
                saved = self._arrays[content].numpy()
                if type(target) is not np.ndarray or (target.shape, target.dtype) != (saved.shape, saved.dtype):
                    return saved.copy(order="K")
                if target.flags.writeable:  # otherwise only another view can have changed it
                    np.copyto(target, saved)
                return target
            case "ndarray view":
                memory, dtype, shape, strides, offset = content
                if np.dtype(dtype).hasobject:
                    raise TypeError("a checkpoint cannot hold an array of objects")
                return np.ndarray(shape, dtype, self.decode(memory), offset, strides)
            case "tensor":
                name, device = content
                tensor = wire.read_dense(self._arrays[name]).to(device)
                return target.copy_(tensor) if getattr(target, "shape", None) == tensor.shape else tensor
            case "tensor view":
                memory, dtype, shape, strides, offset = content
                storage = self.decode(memory)
                flat = torch.empty(0, dtype=getattr(torch, dtype), device=storage.device).set_(storage)
                return flat.as_strided(shape, strides, offset)
        raise TypeError(f"a checkpoint cannot hold a {kind}")

    @torch.no_grad()
    def _tensor(self, content: list[Any], target: Any) -> torch.Tensor:
        data, is_parameter, requires_grad, has_first_memory = content
        saved: torch.Tensor = self.decode(data)
        if not isinstance(target, torch.Tensor):
            return Parameter(saved, requires_grad) if is_parameter else saved.requires_grad_(requires_grad)
        if not has_first_memory or (target.shape, target.dtype) != (saved.shape, saved.dtype):
            target.data = saved
        elif not torch.equal(target, saved):
            target.copy_(saved)
        return target.requires_grad_(requires_grad) if target.is_leaf else target

    def _loaded(self, instance: Any, encoded_state: Any, encoded_driven: list[Any]) -> Any:
        driven = self._items(encoded_driven, driven_by(instance))
        are_shared = all(part[0] == "ref" for part in encoded_driven)
        if are_shared and isinstance(instance, LRScheduler):
            (instance.optimizer,) = driven
        if are_shared and isinstance(instance, Optimizer):
            parameters = iter(driven)
            for group in instance.param_groups:
                group["params"] = [next(parameters) for _ in group["params"]]
        state = self.decode(encoded_state)
        has_tensors = _is_plain_module(instance) and encoded_state[0] == "ref"  # and not only their values
        instance.load_state_dict(state, **({"assign": True} if has_tensors else {}))
        return instance


def _holds_code(value: object) -> bool:
    return not isinstance(value, Module) and any(map(inspect.isroutine, getattr(value, "__dict__", {}).values()))


def _blank(module: str, name: str, current: object) -> object:
    """Return an empty instance of a plain class: that of ``current``, or one that the app has imported. No code of it runs."""
    kind: Any = functools.reduce(lambda owner, part: getattr(owner, part, None), name.split("."), sys.modules.get(module))
    if type(current).__qualname__ == name:
        kind = type(current)
    if not isinstance(kind, type) or not is_plain_class(kind):
        raise TypeError(f"a checkpoint cannot construct a {name}")
    return SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)

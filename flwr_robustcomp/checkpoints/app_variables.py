"""`AppVariables`: the attributes of the app's strategy and the entries of its configs that a run changes."""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import io
import json
import pickle
from collections.abc import Collection, Hashable, Iterator, Mapping, MutableMapping
from types import SimpleNamespace
from typing import Any

import xxhash
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp.checkpoints.values import decode, encode, is_stateless
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.strategies.flower.builtin import is_overridden, is_user_code, layers_of
from flwr_robustcomp.strategies.flower.variables import is_of_the_app
from flwr_robustcomp.strategies.protected import server_of
from flwr_robustcomp.wire.flower import LOG

__all__ = ["AppVariables", "layer_names"]

_NOT_THE_APPS = ("server-round", "accountant", "_pending_events")
"""The round's number in a config, and what a privacy wrapper changes in place, which has records of its own."""


def layer_names(strategy: Strategy) -> dict[str, Strategy]:
    """Name a strategy and those that it wraps as ``strategy``, ``strategy.strategy``, ... The plugin's proxy has no name."""
    layers = [layer for layer in layers_of(strategy) if server_of(layer) is layer]
    return {".".join(["strategy"] * depth): layer for depth, layer in enumerate(layers, start=1)}


class AppVariables:
    """Finds, saves and restores the variables that have changed since this object was made, as ``strategy.rounds``.

    A strategy with its own ``state`` method answers for its attributes, and for those of the strategies that it wraps.
    """

    def __init__(self, strategy: Strategy, configs: Mapping[str, ConfigRecord]) -> None:
        self._spaces: dict[str, MutableMapping[str, Any]] = {}
        self._skipped: set[str] = set()
        for prefix, layer in layer_names(strategy).items():
            if is_overridden(layer, "state"):
                break
            if is_user_code(type(layer)):
                self._spaces[prefix] = vars(layer)
                self._skipped.update(f"{prefix}.{name}" for name in _inherited_state(type(layer)))
        self._initial = self._fingerprints()
        self._restored: set[str] = set()
        self._warned: set[str] = set()
        self.follow(configs)

    def follow(self, configs: Mapping[str, ConfigRecord]) -> None:
        """Follow these configs from now on. One that is followed already keeps its starting point."""
        new = tuple(f"{prefix}." for prefix, config in configs.items() if self._spaces.get(prefix) is not config)
        self._spaces.update(configs)
        self._initial = {name: mark for name, mark in self._initial.items() if not name.startswith(new)}
        self._initial |= {name: mark for name, mark in self._fingerprints().items() if name.startswith(new)}
        self._restored = {name for name in self._restored if not name.startswith(new)}

    @contextlib.contextmanager
    def disregarding(self) -> Iterator[None]:
        """Count no change within the block, in which the inherited code restores its own attributes."""
        changed = self.changed()
        yield
        self._initial |= {name: mark for name, mark in self._fingerprints().items() if name not in changed}

    def changed(self) -> set[str]:
        """Return the names of the variables that were set, changed, deleted or restored."""
        now = self._fingerprints()
        return {name for name in now.keys() | self._initial.keys() if now.get(name) != self._initial.get(name)} | self._restored

    def state(self) -> RecordDict:
        """Return the changed variables as records. Of one that a checkpoint cannot hold, only the name and the reason stay."""
        values = dict(self._variables())
        arrays: dict[str, Array] = {}
        saved: dict[str, str] = {}
        lost: dict[str, str] = {}

        def add(array: Array) -> str:
            name = str(len(arrays))
            arrays[name] = array
            return name

        for name in sorted(self.changed()):
            try:
                saved[name] = json.dumps(encode(values[name], add) if name in values else ["deleted", None])
            except (TypeError, ValueError, RecursionError) as error:
                lost[name] = str(error)
        for name in lost.keys() - self._warned:
            LOG.warning("%s", _refusal(name, lost[name]))
        self._warned.update(lost)
        return RecordDict({"saved": ConfigRecord(dict(saved)), "lost": ConfigRecord(dict(lost)), "arrays": ArrayRecord(arrays)})

    @staticmethod
    def check(state: RecordDict) -> None:
        """Raise ValueError unless these records are empty, or have the form of `state`."""
        kinds = {name: type(record) for name, record in state.items()}
        if kinds and kinds != {"saved": ConfigRecord, "lost": ConfigRecord, "arrays": ArrayRecord}:
            raise ValueError("the app's variables must have the records 'saved', 'lost' and 'arrays'")

    @staticmethod
    def names_in(state: RecordDict) -> set[str]:
        """Return the names of the variables in the result of `state`."""
        return {*state.get("saved", ()), *state.get("lost", ())}

    def restore(self, state: RecordDict, *, replaced: Collection[str], dispensable: Collection[str]) -> None:
        """Set the variables as `state` has them, except those that the user has ``replaced``, or whose owner they have.

        Raises `ConfigurationError` if that fails for one that is not ``dispensable``.
        """
        if not state:
            return
        saved = dict(state["saved"])
        failures = {name: str(why) for name, why in state["lost"].items()}
        for name in self.changed() - self.names_in(state):
            if name.startswith("strategy."):  # the configs have been compared as settings
                failures[name] = "this object has changed it since the checkpoint"

        def is_wanted(name: str) -> bool:
            return name not in replaced and name.partition(".")[0] not in replaced

        for name in filter(is_wanted, saved):
            try:
                self._set(name, json.loads(str(saved[name])), state.array_records["arrays"])
            except Exception as error:  # noqa: BLE001 - the app's load_state_dict may raise anything
                failures[name] = printable(str(error))
        for name in filter(is_wanted, sorted(failures)):
            if name not in dispensable:
                raise ConfigurationError(_refusal(name, failures[name]))

    def _set(self, name: str, encoded: Any, arrays: ArrayRecord) -> None:
        owners = [prefix for prefix in self._spaces if name.startswith(f"{prefix}.")]
        if not owners:
            raise TypeError("the strategy no longer has such attributes")
        prefix = max(owners, key=len)
        space = self._spaces[prefix]
        key = name.removeprefix(f"{prefix}.")
        if encoded == ["deleted", None]:
            space.pop(key, None)
        else:
            space[key] = decode(encoded, space.get(key), arrays)
        self._restored.add(name)

    def _variables(self) -> Iterator[tuple[str, Any]]:
        for prefix, space in self._spaces.items():
            for key, value in space.items():
                name = f"{prefix}.{key}"
                if key not in _NOT_THE_APPS and name not in self._skipped and not is_stateless(value):
                    yield name, value

    def _fingerprints(self) -> dict[str, Hashable]:
        return {name: _fingerprint(value) for name, value in self._variables()}


def _refusal(name: str, why: str) -> str:
    return (
        f"The run cannot resume {printable(name)}, because {why}: give the strategy state() and restore(state), "
        f"or pass accept=[{name!r}] to Checkpointed to go on with its present value"
    )


@functools.cache
def _inherited_state(cls: type) -> frozenset[str]:
    """Return the attributes that Flower's and this package's methods assign after construction, and save themselves."""
    members = [(name, member) for base in cls.__mro__ if not is_user_code(base) for name, member in vars(base).items()]
    methods = [getattr(member, "fset", member) for name, member in members if name != "__init__"]
    steps = [step for method in filter(inspect.isfunction, methods) for step in dis.get_instructions(method)]
    return frozenset(step.argval for step in steps if step.opname == "STORE_ATTR")


class _Hasher(pickle.Pickler):
    """Pickles a value only to hash it. Code, and this package's parts, count by their identity."""

    def __init__(self) -> None:
        self.hash = xxhash.xxh3_128()
        super().__init__(SimpleNamespace(write=self.hash.update), pickle.HIGHEST_PROTOCOL)

    def persistent_id(self, value: object) -> int | None:
        is_ours = type(value).__module__.startswith("flwr_robustcomp.")
        return id(value) if is_ours or is_stateless(value) else None


def _fingerprint(value: object) -> Hashable:
    """Return a value that changes when ``value`` does. What cannot be pickled, such as an open file, counts by its identity."""
    if isinstance(value, Iterator) and not isinstance(value, io.IOBase):
        return object()  # nothing shows how far it has been read
    hasher = _Hasher()
    with contextlib.suppress(Exception):  # a foreign class may raise anything
        hasher.dump(value)
        return hasher.hash.intdigest()
    with contextlib.suppress(RecursionError):
        if isinstance(value, Mapping):
            return _fingerprint(list(value.items()))
        if isinstance(value, list | tuple):
            return tuple(map(_fingerprint, value))
        if is_of_the_app(type(value)) and hasattr(value, "__dict__"):
            return _fingerprint(vars(value))
    return id(value)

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
from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp.checkpoints.values import Decoder, Encoder, Origins, is_stateless
from flwr_robustcomp.errors import ConfigurationError, in_words, printable
from flwr_robustcomp.strategies.flower.builtin import is_of_the_app, is_overridden, is_plain, is_user_code, layers_of
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.wire.flower import LOG

_NOT_THE_APPS = ("server-round", "accountant", "_pending_events")
"""The round's number in a config, and what a privacy wrapper changes in place, which has records of its own."""

_ABSENT = object()


def layer_names(strategy: Strategy) -> dict[str, Strategy]:
    """Name a strategy and those that it wraps as ``strategy``, ``strategy.strategy``, and so on.

    The wrapper of `configured_strategy` has no name. Where it holds no code of the app's but a defence, that is the last one.
    """
    layers = []
    for layer in layers_of(strategy):
        if type(layer) is not Protected:
            layers.append(layer)
        elif is_user_code(type(layer.defence)) and is_plain(layer.strategy):
            layers.append(layer.defence)
            break
    return {".".join(["strategy"] * depth): layer for depth, layer in enumerate(layers, start=1)}


class AppVariables:
    """Finds, saves and restores the variables that have changed since this object was made, as ``strategy.rounds``.

    A strategy with its own ``state`` method answers for its attributes, and for those of the strategies that it wraps.
    """

    def __init__(self, strategy: Strategy) -> None:
        self._spaces: dict[str, MutableMapping[str, Any]] = {}
        self._skipped: set[str] = set()
        for prefix, layer in layer_names(strategy).items():
            if is_overridden(layer, "state"):
                break
            if is_user_code(type(layer)):
                self._spaces[prefix] = vars(layer)
                self._skipped.update(f"{prefix}.{name}" for name in _inherited_state(type(layer)))
        self._origins = Origins()
        self._initial: dict[str, Hashable] = {}
        self._first_values: dict[str, Any] = {}
        self._restored: set[str] = set()
        self._warned: set[str] = set()
        self.begin_anew(besides=())

    def begin_anew(self, *, besides: Collection[str]) -> None:
        """Take the present values of the variables as their starting point, except for those named."""
        values = {name: value for name, value in self._variables() if name not in besides}
        self._origins.add(values)
        self._first_values = {name: value for name, value in self._first_values.items() if name in besides} | values
        self._initial = {name: mark for name, mark in self._initial.items() if name in besides}
        self._initial |= {name: _fingerprint(value, self._origins) for name, value in values.items()}

    def follow(self, configs: Mapping[str, ConfigRecord]) -> None:
        """Follow these configs from now on. One that is followed already keeps its starting point."""
        new = tuple(f"{prefix}." for prefix, config in configs.items() if self._spaces.get(prefix) is not config)
        if not new:
            return
        self._spaces.update(configs)
        values = {name: value for name, value in self._variables() if name.startswith(new)}
        self._origins.add(values)
        self._initial = {name: mark for name, mark in self._initial.items() if not name.startswith(new)}
        self._initial |= {name: _fingerprint(value, self._origins) for name, value in values.items()}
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

    def state(self, outer: Mapping[str, object]) -> RecordDict:
        """Return the changed variables as records. Of one that a checkpoint cannot hold, only the name and the reason stay.

        ``outer`` names the records that the checkpoint holds elsewhere, and that a variable may share.
        """
        values = dict(self._variables())
        changed = self.changed()
        encoder = Encoder(values, changed, self._origins, self._with_configs(outer))
        saved: dict[str, str] = {}
        lost: dict[str, str] = {}
        for name in sorted(changed):
            try:
                saved[name] = json.dumps(encoder.add(values[name]) if name in values else ["deleted", None])
            except (TypeError, ValueError, RecursionError) as error:
                lost[name] = str(error)
        for name in lost.keys() - self._warned:
            LOG.warning("%s", _refusal(name, lost[name]))
        self._warned.update(lost)
        links = {name: encoder.add(record) for name, record in outer.items() if self._origins.path_of(record) is not None}
        records = {"saved": saved, "lost": lost, "objects": {"table": json.dumps(encoder.table), "links": json.dumps(links)}}
        state = RecordDict({name: ConfigRecord(dict(items)) for name, items in records.items()})
        state["arrays"] = ArrayRecord(encoder.arrays)
        return state

    def _with_configs(self, outer: Mapping[str, object]) -> dict[str, object]:
        return {**outer, **{name: space for name, space in self._spaces.items() if isinstance(space, ConfigRecord)}}

    @staticmethod
    def check(state: RecordDict) -> None:
        """Raise ValueError unless these records are empty, or have the form of `state`."""
        kinds = {name: type(record) for name, record in state.items()}
        if kinds and kinds != {"saved": ConfigRecord, "lost": ConfigRecord, "objects": ConfigRecord, "arrays": ArrayRecord}:
            raise ValueError("the app's variables must have the records 'saved', 'lost', 'objects' and 'arrays'")

    @staticmethod
    def names_in(state: RecordDict) -> set[str]:
        """Return the names of the variables in the result of `state`."""
        return {*state.get("saved", ()), *state.get("lost", ())}

    def restore(
        self, state: RecordDict, outer: Mapping[str, object], *, replaced: Collection[str], dispensable: Collection[str]
    ) -> dict[str, Any]:
        """Set the variables as `state` has them, except those that the user has ``replaced``, or whose owner they have.

        Returns the app's own objects that must take the place of ``outer`` ones, by name. Raises `ConfigurationError` if a
        variable cannot be set, and is not ``dispensable``.
        """
        if not state:
            return {}

        def is_wanted(name: str) -> bool:
            return name not in replaced and name.partition(".")[0] not in replaced

        saved = {name: encoded for name, encoded in state["saved"].items() if is_wanted(name)}
        failures = {name: str(why) for name, why in state["lost"].items()}
        later = {name for name in self.changed() - self.names_in(state) if name.startswith("strategy.")}  # no settings
        for name in filter(is_wanted, later.difference(dispensable)):
            self._assign(name, self._first_values.get(name, _ABSENT))
        self._restored -= later
        current = dict(self._variables())
        kept = {name: value for name, value in current.items() if name not in saved}
        try:
            table = json.loads(str(state["objects"]["table"]))
            decoder = Decoder(table, state.array_records["arrays"], self._origins, self._with_configs(outer), kept)
            links = {name: decoder.decode(link) for name, link in json.loads(str(state["objects"]["links"])).items()}
        except Exception as error:  # whatever it is, the file is at fault
            raise ConfigurationError(f"checkpoint must be whole, got damaged variables: {in_words(error)}") from error
        for name, encoded in saved.items():
            try:
                value = json.loads(str(encoded))
                self._assign(name, _ABSENT if value == ["deleted", None] else decoder.decode(value, current.get(name)))
                self._restored.add(name)
            except Exception as error:  # noqa: BLE001 - the app's load_state_dict may raise anything
                failures[name] = printable(str(error))
        if later:
            failures |= dict.fromkeys(later & self.changed(), "this object has changed it since the checkpoint")
        for name in filter(is_wanted, sorted(failures)):
            if name not in dispensable:
                raise ConfigurationError(_refusal(name, failures[name]))
        return links

    def _assign(self, name: str, value: object) -> None:
        owners = [prefix for prefix in self._spaces if name.startswith(f"{prefix}.")]
        if not owners:
            raise TypeError("the strategy no longer has such attributes")
        prefix = max(owners, key=len)
        space = self._spaces[prefix]
        key = name.removeprefix(f"{prefix}.")
        if value is _ABSENT:
            space.pop(key, None)
        else:
            space[key] = value

    def _variables(self) -> Iterator[tuple[str, Any]]:
        for prefix, space in self._spaces.items():
            for key, value in space.items():
                name = f"{prefix}.{key}"
                if key not in _NOT_THE_APPS and name not in self._skipped and not is_stateless(value):
                    yield name, value

    def _fingerprints(self) -> dict[str, Hashable]:
        return {name: _fingerprint(value, self._origins) for name, value in self._variables()}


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
    """Pickles a value only to hash it. Code, and this package's parts, count by their identity, and `Origins` by both."""

    def __init__(self, origins: Origins) -> None:
        self._origins = origins
        self.hash = xxhash.xxh3_128()
        super().__init__(SimpleNamespace(write=self.hash.update), pickle.HIGHEST_PROTOCOL)

    def persistent_id(self, value: object) -> int | None:
        if self._origins.path_of(value) is not None:  # an equal copy in its place is a change
            self.hash.update(b"%d" % id(value))
        is_ours = type(value).__module__.startswith("flwr_robustcomp.")
        return id(value) if is_ours or is_stateless(value) else None


def _fingerprint(value: object, origins: Origins) -> Hashable:
    """Return a value that changes when ``value`` does. What cannot be pickled, such as an open file, counts by its identity."""
    if isinstance(value, Iterator) and not isinstance(value, io.IOBase):
        return object()  # nothing shows how far it has been read
    hasher = _Hasher(origins)
    with contextlib.suppress(Exception):  # a foreign class may raise anything
        hasher.dump(value)
        return hasher.hash.intdigest()
    with contextlib.suppress(RecursionError):
        if isinstance(value, Mapping):
            return _fingerprint(list(value.items()), origins)
        if isinstance(value, list | tuple):
            return tuple(_fingerprint(item, origins) for item in value)
        if is_of_the_app(type(value)) and hasattr(value, "__dict__"):
            return _fingerprint(vars(value), origins)
    return id(value)

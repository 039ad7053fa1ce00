"""The settings that a checkpoint stores, and those that make a run this run and no other."""

from __future__ import annotations

import dataclasses
import hashlib
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.checkpoints.app_variables import layer_names
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.migrations.checkpoint import comparable_settings
from flwr_robustcomp.migrations.defaults import Release
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import is_user_code, layers_of
from flwr_robustcomp.strategies.protected import server_of
from flwr_robustcomp.strategies.registry import OURS

_NOT_COMPARED = ("seed", "roster")  # the checkpoint restores the first, and node ids change the second


def settings_of(strategy: Strategy) -> dict[str, Any]:
    """Return the options of a strategy and its compressor, defaults included, as JSON tables.

    Options of the user's own strategies are left out: they may hold secrets.
    """
    settings: dict[str, Any] = {"strategy": {}}
    for layer in map(server_of, layers_of(strategy)):
        classes = [cls for cls in type(layer).__mro__ if "__init__" in vars(cls) and not is_user_code(cls)]
        names = {name for cls in classes for name in signature_of(vars(cls)["__init__"]).parameters}
        held = dict(vars(layer))
        if isinstance(layer, CompressedStrategy):
            held |= {"arrivals": layer.arrivals, "policy": layer.history.policy, "radius": held.get("_projection_radius")}
        options = {name: _as_json(value) for name, value in held.items() if name in names.difference(_NOT_COMPARED)}
        registered = [name for cls in classes for name in OURS if OURS[name] is cls]
        if registered:
            options["name"] = registered[0]
        if "filters" in options:
            filters = held["filters"]
            options["filters"] = "+".join(stage.name for stage in (*filters, *held.get("defence_stages", ())))
            settings["filters"] = {stage.name: _as_json(stage) for stage in filters}
            settings["stages"] = {stage.name: _stage_parameters(stage) for stage in held.get("defence_stages", ())}
        if isinstance(layer, CompressedStrategy):
            settings |= _as_json(layer.packing) | {"downlink": _as_json(layer.downlink_encoder.downlink)}
        settings["strategy"] |= options
    return settings


def _stage_parameters(stage: object) -> dict[str, Any]:
    """Return a built-in stage's parameters. The strategy's ``trim`` is compared already."""
    if is_user_code(stage):
        return {}
    return {name: value for name, value in _as_json(stage).items() if name != "trim"}


def _as_json(value: object) -> Any:
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, tuple | list):
        return [_as_json(entry) for entry in value]
    if dataclasses.is_dataclass(value):
        names = ["name", *(field.name for field in dataclasses.fields(value) if field.repr or not is_user_code(value))]
        return {name: _as_json(getattr(value, name)) for name in names if hasattr(value, name)}
    return "set"


def differences(stored: Mapping[str, Any], current: Mapping[str, Any], prefix: str = "") -> list[str]:
    """Return ``key = stored value (now current value)`` for each setting that both have, with unequal values."""
    lines = []
    for key in sorted(stored.keys() & current.keys()):
        before = stored[key]
        now = current[key]
        if _are_as_many_tables(before, now):
            before, now = ({str(index): table for index, table in enumerate(tables)} for tables in (before, now))
        if isinstance(before, Mapping) and isinstance(now, Mapping):
            lines += differences(before, now, f"{prefix}{key}.")
        elif (before or None) != (now or None):  # 0 stands for None in TOML
            lines.append(f"{printable(prefix + key)} = {printable(repr(before))} (now {printable(repr(now))})")
    return lines


def _are_as_many_tables(first: object, second: object) -> bool:
    if not (isinstance(first, list) and isinstance(second, list)):
        return False
    return len(first) == len(second) and all(isinstance(entry, Mapping) for entry in first + second)


def changes_since(stored: Mapping[str, Any] | Release, current: Mapping[str, Any]) -> dict[str, str]:
    """Return the `differences` from a checkpoint's settings, by key."""
    return {line.partition(" = ")[0]: line for line in differences(comparable_settings(stored, current), current)}


Experiment = dict[str, Any]
"""JSON values by dotted name. The app's texts stand as digests, because they may be keys or passwords."""

STRUCTURE = ("strategy", "step", "dtype")
"""The settings on which the form of a strategy's state depends."""

_ROUNDS = "num_rounds"
_DIGEST = "sha256:"

_WAITS = ("min_train_nodes", "min_evaluate_nodes", "min_available_nodes")
"""These may change, so that a run can go on with fewer nodes."""

_BY_THE_SERVER = ("server-round", "robustcomp")
"""Entries of a config that are no settings of the app. The plugin's own are compared as its parts have them."""


def experiment_of(
    strategy: Strategy, model: ArrayRecord, num_rounds: int | None, configs: Mapping[str, Mapping[str, Any]], folder: Path
) -> Experiment:
    """Describe a start by its strategies with their parameters, the server's step, the dtypes and the app's ``configs``."""
    layers = layer_names(strategy)
    dtypes = Counter(array.dtype for array in model.values())
    experiment: Experiment = {
        _ROUNDS: num_rounds,
        "strategy": " of ".join(type(layer).__name__ for layer in layers.values()),
        "dtype": " and ".join(f"{dtype} in {count} arrays" for dtype, count in sorted(dtypes.items())),
    }
    for server in map(server_of, layers_of(strategy)):
        if _is_ours(type(server)):
            experiment |= _step_of(server)
    tables = {prefix: _parameters_of(layer) for prefix, layer in layers.items()} | dict(configs)
    for prefix, table in tables.items():
        for name, value in _flattened(table, prefix):
            if name.split(".")[1] not in _BY_THE_SERVER:
                experiment[name] = _comparable(value, folder)
    return experiment


def _is_ours(cls: type) -> bool:
    return any(base.__module__.startswith("flwr_robustcomp.") for base in cls.__mro__)


def _step_of(server: Strategy) -> Experiment:
    step = vars(server).get("step")
    if not dataclasses.is_dataclass(step):
        return {"step": "" if step is None else type(step).__name__, "step.step_size": vars(server).get("step_size")}
    parameters = {field.name: getattr(step, field.name) for field in dataclasses.fields(step)}
    numbers = {f"step.{name}": value for name, value in parameters.items() if isinstance(value, int | float)}
    return {"step": type(step).__name__, **numbers}


def _parameters_of(layer: Strategy) -> dict[str, Any]:
    """Return the attributes that have the names of constructor parameters, except this package's and `_WAITS`."""
    theirs: set[str] = set()
    ours = set(_WAITS)
    for cls in type(layer).__mro__[:-1]:
        if "__init__" in vars(cls):
            names = ours if cls.__module__.startswith("flwr_robustcomp.") else theirs
            names.update(signature_of(vars(cls)["__init__"]).parameters)
    return {name: value for name, value in vars(layer).items() if name in theirs - ours and _is_setting(value)}


def _is_setting(value: object) -> bool:
    """Whether a value is plain data, unlike a function, a model or a data set."""
    if isinstance(value, Mapping):
        return all(map(_is_setting, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_setting, value))
    return value is None or isinstance(value, int | float | str | np.number)


def _flattened(table: Mapping[Any, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{prefix}.{key}")
        else:
            yield f"{prefix}.{key}", value


def _comparable(value: Any, folder: Path) -> Any:
    if isinstance(value, np.number):
        value = value.item()
    if value is None or (isinstance(value, int | float) and value == value):
        return value
    if isinstance(value, str) and Path(value) == folder:  # which may be moved, or be a branch's
        return "the checkpoint's folder"
    return _DIGEST + hashlib.sha256(repr(list(value) if isinstance(value, tuple) else value).encode()).hexdigest()


def differing(stored: Experiment, current: Experiment) -> list[str]:
    """Return the names of the settings that were added, removed or changed. One that holds ``num_rounds`` may follow it."""
    rounds = (stored.get(_ROUNDS), current[_ROUNDS])
    pairs = {name: (stored.get(name), current.get(name)) for name in sorted(stored.keys() | current.keys())}
    names = [name for name, (before, now) in pairs.items() if before != now and (before, now) != rounds]
    # Another strategy or step has other parameters, which need no mention.
    replaced = tuple(f"{name}." for name in STRUCTURE if name in names)
    return [name for name in names if not name.startswith(replaced)]


def refusal(names: Collection[str], stored: Experiment, current: Experiment, folder: Path) -> ConfigurationError:
    """Return the error for a start that differs from the checkpoint's run in these settings."""
    changes = listed([_change(name, stored.get(name) if stored else _DIGEST, current.get(name)) for name in names])
    return ConfigurationError(
        f"{str(folder)!r} holds another run, where {changes}: give a new run its own folder, "
        f"or pass accept={list(names)!r} to Checkpointed to go on from that run's model"
    )


def _change(name: str, before: object, now: object) -> str:
    if str(before).startswith(_DIGEST) or str(now).startswith(_DIGEST):
        return f"{printable(name)} was different"
    return printable(f"{name} was {'not set' if before is None else before} (now {'not set' if now is None else now})")

"""The settings that make a run this run and no other. A start that differs in one of them does not resume it."""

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
from flwr_robustcomp.defence.log import listed
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.strategies.flower.builtin import layers_of
from flwr_robustcomp.strategies.protected import server_of

__all__ = ["STRUCTURE", "Experiment", "differing", "experiment_of", "refusal"]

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

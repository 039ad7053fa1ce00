"""The resolved settings that a checkpoint stores, and how those of a resumed run differ from them."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from flwr.serverapp.strategy import Strategy

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.errors import printable
from flwr_robustcomp.migrations.checkpoint import comparable_settings
from flwr_robustcomp.migrations.defaults import Release
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import is_user_code, layers_of
from flwr_robustcomp.strategies.protected import server_of
from flwr_robustcomp.strategies.registry import OURS

__all__ = ["changes_since", "differences", "settings_of"]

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

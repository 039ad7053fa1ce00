"""The fields that a suite sweeps: their validation, and how a value enters a run's scenario."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from typing import Any

from flwr_robustcomp.component import Component, flatten, parameters_of
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.simulations.scenario.baselines import trim_word
from flwr_robustcomp.simulations.scenario.changes import changed
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED
from flwr_robustcomp.simulations.scenario.scenario import Scenario
from flwr_robustcomp.strategies.names import filter_parameters, spelled_out
from flwr_robustcomp.strategies.registry import STEPS, STRATEGIES, settable
from flwr_robustcomp.wire.downlink import DOWNLINKS

__all__ = ["checked_sweep", "shown", "takes", "with_value"]

_LISTS = {"strategy": "strategies", "compressor": "compressors", "attack": "attacks", "seed": "seeds"}


def checked_sweep(table: Any) -> dict[str, list[Any]]:
    """Return a suite's ``sweep`` with dotted keys; `ConfigurationError` unless each names a field and lists distinct values."""
    require(isinstance(table, Mapping), "sweep", table, "a table, such as { problem.alpha = [0.1, 1.0] }")
    sweep = flatten(table)
    for key, values in sweep.items():
        field = key.partition(".")[0]
        if field not in Scenario.model_fields:
            hint = did_you_mean(field, Scenario.model_fields)
            raise ConfigurationError(f"sweep.{key} is no field of a scenario, as problem.alpha and compressor.bits are{hint}")
        if key.removesuffix(".name") in _LISTS:
            raise ConfigurationError(f"sweep.{key} must be given as the suite's list {_LISTS[field]}, got {values!r}")
        require(field != "app" or key.startswith("app.run_config."), f"sweep.{key}", values, "a key of app.run_config")
        is_list = isinstance(values, list) and 0 < len(values) == len(set(map(shown, values)))
        require(is_list, f"sweep.{key}", values, "a list of distinct values")
    return sweep


def shown(value: Any) -> str:
    """Return a swept value as text."""
    return value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)


def with_value(fields: Mapping[str, Any], key: str, value: Any) -> dict[str, Any] | None:
    """Return a scenario's fields with a swept value; None if the key is a parameter that this run's component lacks."""
    field, _, inner = key.partition(".")
    current = fields.get(field, Scenario.model_fields[field].default)
    if isinstance(current, Component):
        current = current.model_dump()
    if field == "app" and isinstance(current, str):
        current = {"path": current}
    name = current.get("name") if isinstance(current, Mapping) else current
    if inner and not takes(field, str(name), inner.partition(".")[0]):
        return None
    return changed({**fields, field: current}, {key: value})


@functools.lru_cache(maxsize=1024)
def takes(field: str, name: str, parameter: str) -> bool:
    """Whether a component has a parameter. Problems, attacks and users' classes are taken to, so that none is imported."""
    if parameter == "name":
        return True
    if (field, name) in (("strategy", UNCHANGED), ("privacy", "none")):
        return False
    if field == "strategy" and (rule := spelled_out(Component(name=name))).name in STRATEGIES:
        if parameter in filter_parameters(name):
            return True
        name = rule.name
        return any(known.name == parameter for known in settable(name)) or (parameter == "trim" and bool(trim_word(name)))
    registries: dict[str, Mapping[str, Any]] = {
        "compressor": {**COMPRESSORS, **CHOICES},
        "downlink": DOWNLINKS,
        "step": STEPS,
    }
    factory = registries.get(field, {}).get(name)
    return factory is None or any(known.name == parameter for known in parameters_of(factory))

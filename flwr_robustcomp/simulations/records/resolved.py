"""Scenario settings with all defaults filled in, so that a stored run resumes with the defaults that it began with.

New runs in the same folder inherit those defaults. Code fixes, and defaults inside filters or a user's own classes, are not
pinned. Settings stored in a newer file format are refused.
"""

from __future__ import annotations

import functools
import json
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.settings import differences
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, read_settings
from flwr_robustcomp.component import Component, flatten, with_defaults
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS, Compressor, Identity
from flwr_robustcomp.downlink import DOWNLINKS
from flwr_robustcomp.errors import require
from flwr_robustcomp.migrations.defaults import with_former_defaults
from flwr_robustcomp.packing import Packing, build_compressor
from flwr_robustcomp.records.schema import CellLine
from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.strategies.defence.default import ROOT_FILTER as FORMER_ROOTED
from flwr_robustcomp.strategies.defence.default import default_chain, limited_recipe
from flwr_robustcomp.strategies.flower.builtin import FLOWER_STRATEGIES
from flwr_robustcomp.strategies.registry import OURS, STEPS, settable
from flwr_robustcomp.strategies.robust_compressed import RECIPE, default_filters

__all__ = ["as_checkpointed", "as_recorded", "resolved"]

_LOG = logging.getLogger(__name__)  # not Flower's, which the command line silences

_REGISTRIES: dict[str, Mapping[str, Callable[..., Any]]] = {
    "problem": PROBLEMS,
    "attack": ATTACKS,
    "compressor": {**COMPRESSORS, **CHOICES},
    "downlink": DOWNLINKS,
    "strategy": {**OURS, **FLOWER_STRATEGIES},
    "step": STEPS,
}

_DEFENCES = [default_chain(sparse=a, rooted=b, strict=c) for a in (False, True) for b in (False, True) for c in (False, True)]

Tables = dict[str, dict[str, Any]]
"""The name and parameters of each of a scenario's components, keyed by role, such as "strategy" or "compressor"."""


def resolved(scenario: Scenario) -> Tables:
    """Return the name and parameters of a scenario's strategy, compressor and other components, defaults included."""
    tables = {field: json.loads(_resolved(field, text)) for field, text in _written(scenario.model_dump())}
    if tables["strategy"].get("filters", "") is None:
        rooted = bool(scenario.root_samples) or scenario.root_partition is not None
        tables["strategy"]["filters"] = _default_filters(tables, rooted=rooted)
    return tables


def _default_filters(tables: Tables, *, rooted: bool) -> str:
    """Return the default filters' names, joined by "+", for a run's settings. A custom compressor is assumed not sparse."""
    strategy = tables["strategy"]
    mean = strategy.get("rule") == "mean"
    if strategy["name"] != "robust-compressed" or not mean:
        if rooted:
            return FORMER_ROOTED
        if strategy["name"] in ("robust-compressed", "byz-ef21", "node-momentum"):
            return limited_recipe(mean=mean)
        return RECIPE
    compressors = _compressors(json.dumps(tables["compressor"]))
    return default_filters(compressors or [Identity()], rooted=rooted, strict=strategy.get("strict") is True)


@functools.lru_cache(maxsize=256)
def _compressors(text: str) -> tuple[Compressor, ...]:
    """Build the compressors that a JSON configuration names. If it holds an import path, import nothing and return ()."""
    table = json.loads(text)
    if any(":" in str(value) for value in flatten(table).values()):
        return ()
    compressor = build_compressor("compressor", Component.model_validate(table))
    if isinstance(compressor, Compressor) and not compressor.wants_matrices:
        return (compressor,)
    return Packing(compressor, "array").compressors


def _with_filters(stored: Mapping[str, Any], *, rooted: bool) -> Mapping[str, Any]:
    """Return a run's stored settings, with the strategy's ``filters`` filled in if an older version did not store them.

    Older versions omitted the filters if the compressor was chosen per array, or the server had clean data (``rooted``).
    """
    strategy, compressor = stored.get("strategy"), stored.get("compressor")
    if rooted and isinstance(strategy, dict) and strategy.get("filters") is None and strategy.get("name") in OURS:
        return {**stored, "strategy": strategy | {"filters": FORMER_ROOTED}}
    if not isinstance(strategy, dict) or not isinstance(compressor, dict) or compressor.get("name") not in CHOICES:
        return stored
    if strategy.get("filters", "") is not None:
        return stored
    names = {q.name for q in _compressors(json.dumps(compressor))}
    filters = RECIPE
    return {**stored, "strategy": strategy | {"filters": filters}}


@functools.lru_cache(maxsize=256)
def _resolved(field: str, text: str) -> str:
    written = json.loads(text)
    table = with_defaults(_REGISTRIES[field], Component.model_validate(written))
    if field == "strategy" and table["name"] in _REGISTRIES[field]:
        names = {*written, *(parameter.name for parameter in settable(table["name"]))}
        table = {name: value for name, value in table.items() if name in names}
    return json.dumps({name: value for name, value in table.items() if value != math.inf})  # records hold strict JSON


def _written(fields: Mapping[str, Any]) -> list[tuple[str, str]]:
    return [(field, json.dumps(fields[field], sort_keys=True)) for field in _REGISTRIES if fields.get(field)]


def as_recorded(cells: Mapping[str, Scenario], lines: Iterable[CellLine], out: Path) -> dict[str, Scenario]:
    """Return the scenarios, under the same keys, with the default settings that earlier runs in the folder ``out`` used.

    ``lines`` is the folder's index of runs. Defaults that have since changed are logged. A scenario that has not run yet takes
    the defaults of recorded runs with the same strategy, compressor or other component, so that results stay comparable.
    """
    by_cell: dict[str, Mapping[str, Any]] = {}
    by_pair: dict[tuple[str, str, bool], dict[str, Any]] = {}
    by_component: dict[tuple[str, str, bool], dict[str, Any]] = {}
    for line in {line.cell: line for line in lines}.values():
        stored = line.settings or with_former_defaults(line.scenario, "0.2.0" if "downlink" in line.scenario else "0.1.0")
        rooted = bool(line.scenario.get("root_samples"))
        tables = by_cell[line.cell] = _with_filters(stored, rooted=rooted)
        by_pair.setdefault(_pair(line.scenario), tables.get("strategy", {}))
        for field, text in _written(line.scenario):
            # The defence has other stages under another compressor, which therefore does not inherit them.
            table = {key: value for key, value in tables.get(field, {}).items() if key != "filters" or value not in _DEFENCES}
            by_component.setdefault((field, text, rooted), table)
    if not by_cell:
        return dict(cells)
    resumed, mixed = {}, set[str]()
    for key, cell in cells.items():
        written = _written(cell.model_dump())
        shared = {field: by_component.get((field, text, bool(cell.root_samples)), {}) for field, text in written}
        shared["strategy"] = by_pair.get(_pair(cell.model_dump()), shared["strategy"])
        resumed[key] = _pinned(cell, by_cell.get(key, shared))
        mixed.update(differences(resolved(_pinned(cell, shared)), resolved(resumed[key])))
    _log_changes(out, zip(resumed.values(), cells.values(), strict=True))
    if mixed:
        _LOG.warning("warning: %r mixes runs with and without %s; use another folder", str(out), ", ".join(sorted(mixed)))
    return resumed


def _pair(fields: Mapping[str, Any]) -> tuple[str, str, bool]:
    """Return what determines a scenario's default filters: strategy, compressor, and whether the server has clean data."""
    written = dict(_written(fields))
    return written.get("strategy", ""), written.get("compressor", ""), bool(fields.get("root_samples"))


def as_checkpointed(scenario: Scenario, folder: str | Path | None, *, log: bool = False) -> Scenario:
    """Return the scenario with the default settings that were in force when its checkpoint in ``folder`` was made.

    If there is no checkpoint, it is returned unchanged. With ``log``, defaults that have changed since are logged.
    """
    stored = None if folder is None else read_settings(user_path(folder) / CHECKPOINT_FILE, scenario.key)
    if folder is None or stored is None:
        return scenario
    tables = with_former_defaults(scenario.model_dump(), stored) if isinstance(stored, str) else stored.get("app")
    resumed = _pinned(scenario, _with_filters(tables, rooted=bool(scenario.root_samples)) if isinstance(tables, dict) else {})
    if log:
        _log_changes(folder, [(resumed, scenario)])
    return resumed


def _pinned(scenario: Scenario, stored: Mapping[str, Any]) -> Scenario:
    """Return the scenario with an earlier run's ``stored`` settings made explicit, wherever they differ from today's values."""
    changes = {}
    for field, current in resolved(scenario).items():
        table = stored.get(field)
        if not isinstance(table, dict) or not table:
            continue
        if table.get("name") != current["name"]:
            changes[field] = table
        elif pins := {key: value for key, value in table.items() if current.get(key) != value}:
            changes[field] = getattr(scenario, field).model_dump() | pins
    written = [str(value) for value in flatten(scenario.model_dump()).values()]
    for key, value in flatten(changes).items():  # the folder is untrusted
        require(":" not in str(value) or str(value) in written, f"the stored {key}", value, "no import path")
    return scenario.varied(**changes) if changes else scenario


def _log_changes(folder: str | Path, pairs: Iterable[tuple[Scenario, Scenario]]) -> None:
    changes = {line for resumed, asked in pairs if resumed != asked for line in differences(resolved(resumed), resolved(asked))}
    if changes:
        message = "note: %r keeps the defaults that it began with: %s. Use another folder for the current ones"
        _LOG.warning(message, str(folder), ", ".join(sorted(changes)))

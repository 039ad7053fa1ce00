"""Scenario settings with all defaults filled in, for a folder's index and for checkpoints.

The default stages of the defence are always today's, and a setting that no longer exists cannot be kept: these are a run's lost
defaults. Code fixes, and defaults inside filters or a user's own classes, are not pinned.
"""

from __future__ import annotations

import functools
import json
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.experiment import differences
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, read_settings
from flwr_robustcomp.component import Component, described, flatten, with_defaults
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS, Compressor, Identity
from flwr_robustcomp.compressors.packing import Packing, build_compressor
from flwr_robustcomp.defence.default import default_chain
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.migrations.defaults import former_readings, scenario_settings
from flwr_robustcomp.observers.records.curves import read_cells
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.schema import FORMAT
from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.baselines import expects_attackers, runs_alone, trim_word
from flwr_robustcomp.simulations.scenario.setup import make_problem
from flwr_robustcomp.strategies.flower.builtin import FLOWER_STRATEGIES, SHARE
from flwr_robustcomp.strategies.guarantee import delta_of_spans
from flwr_robustcomp.strategies.registry import OURS, STEPS, settable
from flwr_robustcomp.strategies.robust_compressed import default_filters
from flwr_robustcomp.wire.downlink import DOWNLINKS

_LOG = logging.getLogger(__name__)  # not Flower's, which the command line silences

_REGISTRIES: dict[str, Mapping[str, Callable[..., Any]]] = {
    "problem": PROBLEMS,
    "attack": ATTACKS,
    "compressor": {**COMPRESSORS, **CHOICES},
    "downlink": DOWNLINKS,
    "strategy": {**OURS, **FLOWER_STRATEGIES},
    "step": STEPS,
}

Tables = dict[str, dict[str, Any]]
"""The name and parameters of each of a scenario's components, keyed by role, such as "strategy" or "compressor"."""


def resolved(scenario: Scenario) -> Tables:
    """Return the name and parameters of a scenario's strategy, compressor and other components, defaults included."""
    tables = {field: json.loads(_resolved(field, text)) for field, text in _written(scenario.model_dump())}
    tables["strategy"] |= _implied(scenario)
    if tables["strategy"].get("filters", "") is None:
        rooted = bool(scenario.root_samples) or scenario.root_partition is not None
        tables["strategy"]["filters"] = _default_filters(tables, rooted=rooted)
    return tables


def _implied(scenario: Scenario) -> dict[str, Any]:
    """Return the defaults that a scenario gives a built-in rule in place of its class's. None stands for Flower's counts."""
    implied: dict[str, Any] = {"length_screen": 0} if runs_alone(scenario.strategy) and not scenario.app else {}
    word = trim_word(scenario.strategy.name)
    if word and expects_attackers(scenario.strategy):
        implied[word] = None if word != "trim" else SHARE if scenario.app else "byzantine"
    return implied


def _default_filters(tables: Tables, *, rooted: bool) -> str:
    """Return the default filters' names, joined by "+", for a run's settings. A custom compressor is assumed not sparse."""
    strategy = tables["strategy"]
    mean = strategy.get("rule") == "mean"
    if strategy["name"] != "robust-compressed" or not mean:
        has_arrays = strategy["name"] in ("robust-compressed", "byz-ef21", "node-momentum")
        return default_chain("dense vectors" if has_arrays else "flat vectors", mean=mean, rooted=rooted)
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


def as_begun(scenario: Scenario, folder: str | Path | None) -> Scenario:
    """Return the scenario that a checkpoint in ``folder`` is of, if an earlier release read the same fields as that one."""
    if folder is not None:
        for former in former_readings(scenario.model_dump()):
            if _of_checkpoint(begun := Scenario.parse(former), folder):
                _log_changes(folder, begun, scenario)
                return begun
    return scenario


def as_checkpointed(scenario: Scenario, folder: str | Path | None, *, log: bool = False) -> Scenario:
    """Return the scenario with the default settings that were in force when its checkpoint in ``folder`` was made.

    If there is no checkpoint, it is returned unchanged. With ``log``, defaults that have changed since are logged.
    """
    stored = _of_checkpoint(scenario, folder)
    resumed = _pinned(scenario, stored)
    if log and folder is not None:
        _log_changes(folder, resumed, scenario)
        _log_lost(folder, _lost(scenario, stored))
    return resumed


def lost_by_checkpoint(scenario: Scenario, folder: str | Path | None) -> dict[str, Any]:
    """Return the defaults of a scenario's checkpoint that it cannot go on with, by dotted name."""
    return _lost(scenario, _of_checkpoint(scenario, folder))


def _log_lost(folder: str | Path, lost: Mapping[str, Any]) -> None:
    """Say in one line that a checkpoint goes on without these defaults, if there are any."""
    if settings := sorted(f"{printable(name)} = {printable(repr(value), 300)}" for name, value in lost.items()):
        message = "note: %r began with defaults that this release no longer has: %s. What runs now gets the current ones"
        _LOG.warning(message, str(folder), ", ".join(settings))


def _of_checkpoint(scenario: Scenario, folder: str | Path | None) -> Mapping[str, Any]:
    stored = None if folder is None else read_settings(user_path(folder) / CHECKPOINT_FILE, scenario.key)
    return {} if stored is None else scenario_settings(stored, scenario.model_dump())


def _lost(scenario: Scenario, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``stored`` settings that pinning does not bring back. A switch that was off is no loss."""
    if not stored:
        return {}
    kept = flatten(resolved(_pinned(scenario, stored)))
    kept |= {name.removesuffix(".name"): value for name, value in kept.items()}  # a name alone may stand for its table
    return {name: value for name, value in flatten(stored).items() if value and kept.get(name) != value}


def _kept(stored: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return a component's ``current`` table with the ``stored`` value of each parameter that it has, except the filters."""
    if stored.get("name") != current.get("name"):
        return dict(stored)
    table = dict(current)
    for key in (stored.keys() & current.keys()) - {"filters"}:
        is_nested = isinstance(stored[key], dict) and isinstance(current[key], dict)
        table[key] = _kept(stored[key], current[key]) if is_nested else stored[key]
    return table


def _pinned(scenario: Scenario, stored: Mapping[str, Any]) -> Scenario:
    """Return the scenario with an earlier run's ``stored`` settings made explicit, wherever they differ from today's values."""
    if not stored:
        return scenario
    changes = {}
    for field, current in resolved(scenario).items():
        table = stored.get(field)
        if not isinstance(table, dict) or not table:
            continue
        if table.get("name") != current["name"]:
            changes[field] = table
        elif pins := {key: value for key, value in _kept(table, current).items() if current[key] != value}:
            changes[field] = getattr(scenario, field).model_dump() | pins
    written = [str(value) for value in flatten(scenario.model_dump()).values()]
    for key, value in flatten(changes).items():  # the folder is untrusted
        require(":" not in str(value) or str(value) in written, f"the stored {key}", value, "no import path")
    return scenario.varied(**changes) if changes else scenario


def _log_changes(folder: str | Path, resumed: Scenario, asked: Scenario) -> None:
    if resumed != asked and (changes := differences(resolved(resumed), resolved(asked))):
        message = "note: %r keeps the defaults that it began with: %s. Use another folder for the current ones"
        _LOG.warning(message, str(folder), ", ".join(sorted(changes)))


def cell_lines(scenarios: Iterable[Scenario], resumed: Mapping[str, Scenario] | None = None) -> Iterator[RoundRecord]:
    """Yield each scenario's line for ``cells.jsonl``, the index of a folder's runs.

    A line includes facts about the problem and the compressor, so that a report need not build them from an untrusted folder.
    ``resumed`` maps a scenario's hash to the variant that will really run, which keeps the defaults of its checkpoint.
    """
    facts: dict[str, dict[str, Any]] = {}
    models: dict[str, dict[str, Tensor]] = {}
    for asked in scenarios:
        scenario = (resumed or {}).get(asked.key, asked)
        line: RoundRecord = {"format": FORMAT, "cell": asked.key, "scenario": asked.model_dump()}
        line["settings"] = resolved(scenario)
        if app := scenario.app:
            yield {**line, "problem": {"metric": app.label, "better": app.better, "dimension": app.dimension or None}}
            continue
        # The cells of a comparison share problems but for the seed, which changes none of the facts.
        name = json.dumps([scenario.problem.model_dump(), scenario.nodes], sort_keys=True)
        if name not in facts:
            problem = make_problem(scenario)
            models[name] = problem.initial()
            dimension = sum(tensor.numel() for tensor in models[name].values() if tensor.is_floating_point())
            facts[name] = {"metric": problem.metric, "better": problem.better, "dimension": dimension}
        packing = scenario.settings.make_packing()
        yield {
            **line,
            "problem": facts[name],
            "guaranteed_delta": delta_of_spans(packing.spans(packing.layout(models[name]))),
            "projects": all(compressor.projects for compressor in packing.compressors),
        }


def check_folder(out: Path, scenario: Scenario) -> None:
    """Raise `ConfigurationError` if the folder ``out`` holds runs of another scenario; a report would compare the two."""
    others = {line.cell: line.scenario for line in read_cells(out) if line.cell != scenario.key}
    if others:
        first = next(iter(others.values()))
        more = f" and {len(others) - 1} more" if len(others) > 1 else ""
        raise ConfigurationError(
            f"out must hold no other scenario than the one to run, got {str(out)!r} with {in_words(first)}{more}; "
            "give another --out, or delete the folder"
        )


def in_words(fields: dict[str, Any]) -> str:
    """Describe a recorded scenario in one line, or say that this version cannot parse it."""
    try:
        scenario = Scenario.parse(fields)
    except ConfigurationError:
        return "a scenario that this version cannot read"
    attack = f"{scenario.byzantine} x {described(scenario.attack)}" if scenario.byzantine else "no attack"
    parts = (scenario.subject, f"{scenario.nodes} nodes", attack, described(scenario.compressor), described(scenario.strategy))
    return printable(f"{', '.join(parts)}, {scenario.rounds} rounds, seed {scenario.seed}")

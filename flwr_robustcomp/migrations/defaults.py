"""The default settings that earlier releases left out of their checkpoints."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, Literal

Release = Literal["0.1.0", "0.2.0"]

_FIRST: dict[str, dict[str, Any]] = {
    "byzfl": {"length_screen": 0, "seed": 0},
    "l1-sign": {"plus_zero": True},
    "qsgd": {"levels": 16, "contraction": True, "bucket": 0},
    "random-k": {"legacy_draws": True},
    "robust-compressed": {"trim": 0, "filters": "spectral", "length_screen": 0, "seed": 0},
    "sign": {"plus_zero": True},
    "tern-grad": {"contraction": True, "bucket": 0},
}
_SCREENED = ("robust-compressed", "byz-ef21", "fed-nl", "node-momentum")
_BRANCHES = ("matrices", "vectors", "large", "small", "matching", "others")
_CHOICES = ("by-name", "by-shape", "by-size")

_UNTOLD: dict[str, dict[str, Any]] = {
    **{name: {"trim": 0.2, "length_screen": "auto"} for name in _SCREENED},
    **{name: {"num_malicious_nodes": 0} for name in ("bulyan", "krum", "multi-krum")},
    "byzfl": {"trim": 0, "length_screen": 100.0},
    "fed-trimmed-avg": {"beta": 0.2},
    "norm-threshold": {"trim": 0},
}
"""The defaults of the rules in a scenario up to 0.10.0, which the first releases did not store."""

_UNNAMED: dict[str, dict[str, Any]] = {
    **{name: {"pattern": "corner"} for name in ("backdoor", "boxed-backdoor", "faint-backdoor")},
    "fang-krum": {"opposes": "mean"},
}
"""What attacks did before they had these parameters."""

_WRITTEN_OUT = [("trim", 0.2), ("length_screen", "auto"), ("length_screen", 100.0)]

_DENSE_FILTERS = "loose-clipping+directions+spectral"
_ARRAYWISE_FILTERS = "loose-clipping+profile+opposition+groups+array-clipping+coordinate-clipping"  # of 0.3.0
_ROOTED_FILTERS = "fl-trust"  # up to 0.4.0


def former_readings(scenario: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the scenarios that releases up to 0.10.0 may have made of a file that gives these fields today.

    They did not write out an app's defaults, neither for the default defence nor for a rule in the table ``robustcomp``.
    """
    strategy = scenario["strategy"]
    if strategy["name"] == "robust-compressed" and scenario["compressor"] == {"name": "arraywise"}:
        for written in itertools.product(("dense", scenario["downlink"]), (False, scenario["error_feedback"])):
            yield {**scenario, "compressor": "l1-sign", "downlink": written[0], "error_feedback": written[1]}
    added = [key for key, value in strategy.items() if (key, value) in _WRITTEN_OUT]
    for keys in (added, *([key] for key in added)) if added else ():
        yield {**scenario, "strategy": {key: value for key, value in strategy.items() if key not in keys}}


def scenario_settings(stored: Mapping[str, Any] | Release, scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the resolved settings of a scenario's checkpoint, from its ``stored`` settings or the release that wrote it."""
    tables = with_former_defaults(scenario, stored) if isinstance(stored, str) else stored.get("app")
    return _as_they_acted(tables, scenario) if isinstance(tables, dict) else {}


def _as_they_acted(settings: Mapping[str, Any], scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's stored settings with those that its release left out, or stored wrongly."""
    upgraded = _with_former_filters(settings, scenario)
    for field, former in (("strategy", _UNTOLD), ("attack", _UNNAMED)):
        if isinstance(table := upgraded.get(field), dict):
            upgraded[field] = former.get(str(table.get("name")), {}) | table
    attack = upgraded.get("attack")
    if isinstance(attack, dict) and attack.get("name") == "sign-flip" and "factor" in attack:
        upgraded["attack"] = attack | {"factor": -1.0}  # 0.5.0 stored the default of the attack "scaling"
    return upgraded


def _with_former_filters(settings: Mapping[str, Any], scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's settings with its default filters, which were not stored with a root or a compressor for each array."""
    strategy, compressor = settings.get("strategy"), settings.get("compressor")
    if not isinstance(strategy, dict) or strategy.get("name") not in _SCREENED or strategy.get("filters") is not None:
        return dict(settings)
    if scenario.get("root_samples"):
        filters = _ROOTED_FILTERS
    elif isinstance(compressor, dict) and compressor.get("name") in _CHOICES:
        filters = _ARRAYWISE_FILTERS if _is_arraywise(compressor) else _DENSE_FILTERS
    else:
        return dict(settings)
    return {**settings, "strategy": strategy | {"filters": filters}}


def _is_arraywise(compressor: Any) -> bool:
    """Whether every array travels by ``arraywise`` or uncompressed."""
    table = compressor if isinstance(compressor, dict) else {"name": compressor}
    if table.get("name") in _CHOICES:
        return all(_is_arraywise(table[branch]) for branch in _BRANCHES if branch in table)
    return table.get("name") in ("arraywise", "identity")


def with_former_defaults(settings: Mapping[str, Any], release: Release) -> dict[str, Any]:
    """Return the compressor and strategy settings of a scenario or run config, with an earlier release's defaults filled in."""
    rooted = bool(settings.get("root_samples"))
    return {
        field: _component(settings[field], release, rooted=rooted) for field in ("compressor", "strategy") if field in settings
    }


def _component(written: Any, release: Release, *, rooted: bool = False) -> dict[str, Any]:
    table = dict(written) if isinstance(written, Mapping) else {"name": written}
    name = str(table.get("name"))
    nested = ("values", "vectors") if release == "0.1.0" else _BRANCHES
    table |= {key: _component(table[key], release) for key in nested if key in table}
    if release == "0.1.0":
        return _FIRST.get(name, {}) | table
    if name == "drive" and table.get("rotate", True):
        return {"name": "non-zeros", "values": table}
    if name in _SCREENED and not rooted:
        table = {"filters": _DENSE_FILTERS} | table
    if name in _SCREENED and table.get("trim") in (0, "byzantine"):
        return {"length_screen": 5} | table
    return table

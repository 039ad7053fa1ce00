"""Conversion of a checkpoint's manifest and records from formats 1 to 12 into format 13.

| Format | Release | What it adds |
|---|---|---|
| 1 | 0.1.0 | The model, the strategy's and the nodes' state, and the metrics of all rounds. |
| 2 | 0.2.0 | The history file, which takes over the metrics. |
| 3 | 0.2.0, 0.3.0 | The settings. The state of NumPy's generator, which is never restored, is gone. |
| 4 | 0.4.0 | The stages' states. Flower's optimisers keep their own moments. |
| 5 | 0.5.0 | The state of the stage "extrapolation". |
| 6 | | The names of the stages. |
| 7 | 0.6.0 | The best model, the metrics' curves, and the nodes that stay out. |
| 8 | 0.7.0 | The first rounds' agreement, the nodes' changes, and the known nodes, branch and promised rounds of a rollback. |
| 9 | 0.8.0 | The bits that the server has raised, and folded payloads. |
| 10 | 0.9.0 | The bits of each array, and version 3 of arraywise. |
| 11 | 0.10.0 | The nodes' last responses and their deviation, and three fields of the downlink. |
| 12 | | The app's variables, the experiment and the run's identity. A mark of strict runs replaces the names of the stages. |
| 13 | | The table of the objects that the app's variables share, and the aggregate that an app's own loop has replaced. |
| | | The remainders of half precision, format 3 of the downlink's checksums, and the first norms of ``catch-up``. |
| | | The bit rate is one JSON text. |
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

from flwr.app import ConfigRecord, MetricRecord, RecordDict
from pydantic import BaseModel, Field, Json, NonNegativeInt, TypeAdapter

from flwr_robustcomp.migrations.defaults import Release, with_former_defaults
from flwr_robustcomp.migrations.stages import upgrade_stage_records
from flwr_robustcomp.migrations.transport import upgrade_transport

_RELEASES_WITHOUT_SETTINGS: dict[int, Release] = {1: "0.1.0", 2: "0.2.0"}

_BITS = "robustcomp.bits"
_LEDGER = "robustcomp.ledger"
_LEDGER_DEFAULTS: dict[str, Any] = {"steps": [], "stretch": 1.0, "peak": 0.0, "changes": "{}", "judged": True}

_OBSOLETE_RECORDS = ("robustcomp.chain", "robustcomp.combining", "robustcomp.former-stages", "robustcomp.offers")
"""They let a run go on with the stages, the rule and the compressor of its release."""

_DEFENCE_SETTINGS = ("strategy.filters", "strategy.weighting", "strategy.length_screen", "filters.", "stages.")
"""Those whose defaults have changed since 0.10.0."""

_ANY_SETTING = ("",)

_HISTORIES = ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp")


@dataclass(frozen=True)
class Inherited:
    """What an earlier format holds beside the content of today's.

    Attributes
    ----------
    metrics, notes : dict
        By round, the metrics and the app's notes that no history file has yet.
    changed_defaults : tuple of str
        The beginnings of the names of those settings that may differ only because their default has changed.
    """

    metrics: dict[int, dict[str, MetricRecord]] = field(default_factory=dict)
    notes: dict[int, list[Any]] = field(default_factory=dict)
    changed_defaults: tuple[str, ...] = ()


class _Note(BaseModel, extra="allow", strict=True):
    round: NonNegativeInt


def upgrade_checkpoint(manifest: dict[str, Any], records: dict[str, RecordDict]) -> Inherited:
    """Convert a manifest and its ``records`` in place. Malformed ones raise ValueError or LookupError."""
    format_ = manifest["format"]
    if format_ == 12:
        upgrade_transport(records, manifest.get("settings", {}))
        _upgrade_bit_rate(records.get("strategy", RecordDict()))
        if records.get("variables"):  # its objects stand where they are used, which is still valid
            records["variables"]["objects"] = ConfigRecord({"table": "[]", "links": "{}"})
    if format_ >= 12:
        return Inherited()
    manifest["experiment"] = {}  # so the first resume takes the app's current settings
    if "strategy" in records:
        _upgrade_strategy(records["strategy"])
        upgrade_transport(records, manifest.get("settings", {}))
        _upgrade_bit_rate(records.get("strategy", RecordDict()))
    changed_defaults = _ANY_SETTING if format_ < 11 else _DEFENCE_SETTINGS
    if format_ > 1:
        return Inherited(changed_defaults=changed_defaults)
    manifest["history"] = {"lines": 0, "size": 0, "crc32": 0}
    return Inherited(_take_metrics(records), _take_notes(records), changed_defaults)


def stored_settings(manifest: Mapping[str, Any]) -> Any:
    """Return a manifest's settings, or the name of its release if that stored none."""
    return _RELEASES_WITHOUT_SETTINGS.get(manifest["format"]) or manifest.get("settings", {})


def comparable_settings(stored: Mapping[str, Any] | Release, current: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the result of `stored_settings` as tables, to compare with the ``current`` ones."""
    if isinstance(stored, str):
        return _defaults_of(stored, current)
    compressor = stored.get("compressor")
    if not isinstance(compressor, Mapping):
        return stored
    return {**stored, "compressor": {"adaptive": False, **compressor}}  # the bits were fixed before 0.9.0


def _defaults_of(release: Release, current: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that a release had for the current compressor and strategy."""
    if "strategy" in current["app"]:  # a scenario has taken them over
        return {}
    unchanged = ("name",) if release == "0.1.0" else ("name", "trim", "rotate")
    written = {}
    for role in ("compressor", "strategy"):
        if isinstance(table := current.get(role), dict):
            written[role] = {key: table[key] for key in unchanged if key in table}
    return with_former_defaults(written, release)


def _upgrade_strategy(state: RecordDict) -> None:
    stages = set(str(state.config_records.get("robustcomp.chain", {"names": ""})["names"]).split("+"))
    if stages >= {"lookalike-screen", "input-screen"} and "leniency" not in stages:
        state["robustcomp.strict"] = ConfigRecord()
    for name in _OBSOLETE_RECORDS:
        state.pop(name, None)
    upgrade_stage_records(state)
    ledger = state.config_records.get(_LEDGER)
    if ledger is None:
        return
    state[_LEDGER] = ledger = ConfigRecord({**_LEDGER_DEFAULTS, **ledger})
    if "drops" in ledger:  # up to format 3
        drops = json.loads(str(ledger.pop("drops")))
        ledger["held-back"] = json.dumps({"drops": drops["rounds"], "told": ["minority"] if drops["told"] else []})
    highest = TypeAdapter(Annotated[float, Field(ge=0, lt=math.inf)]).validate_python(ledger.pop("accuracy", 0.0), strict=True)
    if highest:  # all that formats 5 and 6 know of the curve
        curve = {"sign": 1, "count": 1, "first": highest, "best": highest, "latest": highest, "latest_round": 0}
        state["robustcomp.progress"] = ConfigRecord({"json": json.dumps({"curves": {"accuracy": curve}})})


def _upgrade_bit_rate(state: RecordDict) -> None:
    """Move the most folds into the rate's JSON, where an infinite norm stood for a failed node."""
    record = state.config_records.get(_BITS)
    if record is None or "most_folds" not in record:
        return
    rate = TypeAdapter(Json[dict[str, Any]]).validate_python(record["rate"])
    norms = TypeAdapter(dict[int, float]).validate_python(rate.get("norms", {}))
    rate["norms"] = {node: norm for node, norm in norms.items() if math.isfinite(norm)}
    rate["failed"] = [node for node in norms if node not in rate["norms"]]
    state[_BITS] = ConfigRecord({"rate": json.dumps(rate | {"most_folds": record["most_folds"]})})


def _take_metrics(records: dict[str, RecordDict]) -> dict[int, dict[str, MetricRecord]]:
    metrics: dict[int, dict[str, MetricRecord]] = {}
    for name in _HISTORIES:
        for key, record in records.pop(name, RecordDict()).items():
            if not isinstance(record, MetricRecord) or not key.isdecimal():
                raise ValueError(f"{name} must hold metrics by round, got a {type(record).__name__} for {key[:20]!r}")
            metrics.setdefault(int(key), {})[name] = record
    return metrics


def _take_notes(records: dict[str, RecordDict]) -> dict[int, list[Any]]:
    """Remove and return the rounds' records that a scenario kept in the ServerApp's state."""
    kept = records.get("app", RecordDict()).pop("robustcomp.records", ConfigRecord({"rounds": []}))
    notes: dict[int, list[Any]] = {}
    for note in TypeAdapter(list[Json[dict[str, Any]]]).validate_python(kept["rounds"], strict=True):
        notes.setdefault(_Note.model_validate(note).round, []).append(note)
    return notes

"""Building blocks of deprecated aliases."""

from __future__ import annotations

import inspect
import pkgutil
import warnings
from collections.abc import Callable
from types import FrameType
from typing import Any, TypeVar

__all__ = ["FORMER_MODULES", "REMOVED_NAMES", "Alias", "removed_names", "warn", "with_members"]

Class = TypeVar("Class", bound=type)

FORMER_MODULES = {
    "simulations.batch": "simulations.engines.batch",
    "simulations.compare": "simulations.comparison.compare",
    "simulations.compressor_table": "simulations.comparison.compressor_table",
    "simulations.cost": "simulations.records.cost",
    "simulations.coverage": "simulations.scenario.setup",
    "simulations.figure4": "simulations.paper.figure4",
    "simulations.figures": "simulations.paper.figures",
    "simulations.grid": "simulations.engines.grid",
    "simulations.in_process_grid": "simulations.engines.in_process_grid",
    "simulations.parcel": "simulations.engines.parcel",
    "simulations.plots": "simulations.comparison.plots",
    "simulations.provenance": "simulations.records.provenance",
    "simulations.ray_grid": "simulations.engines.ray_grid",
    "simulations.ray_session": "simulations.engines.ray_session",
    "simulations.record": "records.record",
    "simulations.report.chart": "charts.series",
    "simulations.run": "simulations.runs.run",
    "simulations.setup": "simulations.scenario.setup",
    "simulations.shard": "simulations.engines.shard",
    "simulations.step_size": "simulations.paper.step_size",
    "simulations.suite": "simulations.scenario.suite",
    "simulations.summary": "simulations.comparison.summary",
    "simulations.sweep": "simulations.runs.sweep",
    "simulations.tensorboard": "records.tensorboard",
    "strategies.account": "_compat.pickles",
    "strategies.evaluation": "strategies.replies.evaluation",
    "strategies.flower_builtin": "strategies.flower.builtin",
    "strategies.ledger": "strategies.nodes.ledger",
    "strategies.metrics": "strategies.replies.metrics",
    "strategies.norm_filter": "_compat.helpers",
    "strategies.receiver": "strategies.replies.receiver",
    "strategies.reply_size": "strategies.replies.common",
    "strategies.sampling": "strategies.nodes.sampling",
    "strategies.screening": "strategies.replies.screening",
}
"""Module paths of version 0.1.0, and their successors."""

REMOVED_NAMES = {
    "checkpoints.strategy_state": {
        "Stateful": "strategies.flower.stateful:Stateful",
        "state_of": "_compat.helpers:state_of Checkpointed",
    },
    "clients.client_momentum": {
        "MOMENTUM_RECORD": "_compat.helpers:MOMENTUM_RECORD MOMENTUM",
        "load_momentum": "_compat.helpers:load_momentum MOMENTUM.load",
        "momentum_record": "clients.mods.momentum:MOMENTUM.kept",
    },
    "clients.error_feedback": {
        "RESIDUAL_RECORD": "_compat.helpers:RESIDUAL_RECORD RESIDUAL",
        "load_residual": "clients.mods.compression:RESIDUAL.load",
        "residual_record": "clients.mods.compression:RESIDUAL.kept",
        "store_residual": "_compat.helpers:store_residual RESIDUAL.kept",
    },
    "clients.node": {"tell_delta": "clients.node:report_delta"},
    "component": {
        "construct": "component:build",
        "flattened": "component:flatten",
        "loaded": "component:find_subclass",
        "member": "component:resolve",
        "nested": "component:unflatten",
    },
    "compressors.base": {"NORM_ORDERS": "compressors:NORM_ORDERS"},
    "compressors.bits": {
        "accumulate_block_signs": "compressors.ops.signs:accumulate_block_signs",
        "accumulate_signs": "compressors.ops.signs:accumulate_signs",
    },
    "filters.base": {"chain": "filters:chain"},
    "layout": {
        "Granularity": "packing:Granularity",
        "Span": "_compat.pickles:Discarded packing.spans.Span",
        "check_granularity": "_compat.helpers:check_granularity Packing",
    },
    "simulations.setup": {"make_compressor": "_compat.helpers:make_compressor make_packing"},
    "strategies.root.trusted_root": {"AskedRoot": "strategies.root.reference:AskedRoot"},
    "strategies.defence.context": {
        "Directions": "strategies.defence.notes:Directions",
        "RootVerdict": "strategies.root.witness:RootVerdict",
    },
    "strategies.defence.weighting": {"_Scores": "strategies.defence.reputation:_Scores"},
    "strategies.defended": {
        "Decoded": "strategies.hosting.decoding:AcceptedUpdates",
        "Defended": "strategies.hosting.decoding:KeptUpdates",
    },
    "strategies.nodes.findings": {"Findings": "strategies.nodes.symptom_tracker:SymptomTracker"},
    "strategies.server": {"Defence": "strategies.server:AggregationPlan"},
    "strategies.aggregation": {
        "median_aside": "_compat.strategies:median_aside Outcome.buffers",
        "weighted_sum": "_compat.strategies:weighted_sum Round.sum",
    },
    "strategies.downlink.contents": {"Sent": "strategies.downlink.outgoing:Sent"},
    "strategies.downlink.nodes": {"Debts": "_compat.pickles:Discarded Nodes"},
    "strategies.evaluation": {"median_metrics": "strategies.replies.metrics:median_metrics"},
    "strategies.hosting": {"WayLog": "_compat.pickles:Discarded Host"},
    "strategies.nodes.diagnostics": dict.fromkeys(("DropWatch", "RosterWatch"), "_compat.pickles:Discarded NodeWatch"),
    "strategies.norm_threshold": {"Norm": "strategies.norm_threshold:NormSource"},
    "strategies.old_api.protected_fit": {"_Host": "_compat.pickles:Account OldHost"},
    "strategies.protected": {"_Host": "_compat.pickles:Account Host"},
    "strategies.replies": {
        "Metrics": "strategies.replies.common:Metrics",
        "Rejected": "strategies.replies.common:Rejected",
        "rejections": "strategies.replies.common:rejections",
        "sender": "strategies.replies.common:sender",
        "shown": "strategies.replies.common:shown",
    },
    "strategies.screening": {
        "Expected": "_compat.pickles:Discarded RoundRequest",
        "Metrics": "strategies.replies.common:Metrics",
    },
}
"""Names removed from released modules, as {old module: {old name: target}}.

A target is the ``module:attribute`` to return, optionally followed by a space and the replacement that the warning recommends.
"""


def warn(old: str, new: str) -> None:
    """Warn that ``old`` is deprecated in favour of ``new``, pointing at the first caller outside this package."""
    frame, level = inspect.currentframe(), 1
    while frame is not None and _package(frame) in ("flwr_robustcomp", "abc", "importlib", "pydantic"):
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # `warnings` does not count these
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=level)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


class Alias:
    """Descriptor that forwards a deprecated attribute with a warning. A user's subclass can assign its own value instead."""

    name: str

    def __init__(self, new: str, getter: Callable[[Any], Any], setter: Callable[[Any, Any], None] | None = None) -> None:
        self._new, self._getter, self._setter = new, getter, setter

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            return self
        if self.name in vars(instance):
            return vars(instance)[self.name]
        warn(f"{owner.__name__}.{self.name}", self._new)
        return self._getter(instance)

    def __set__(self, instance: object, value: Any) -> None:
        if self._setter is None or not type(instance).__module__.startswith("flwr_robustcomp."):
            vars(instance)[self.name] = value
        else:
            warn(f"{type(instance).__name__}.{self.name}", self._new)
            self._setter(instance, value)


def with_members(**members: object) -> Callable[[Class], Class]:
    """Return a class decorator that adds methods and aliases at run time, hidden from type checkers and the API pages."""

    def add(cls: Class) -> Class:
        for name, member in members.items():
            if isinstance(member, Alias):
                member.name = name
            setattr(cls, name, member)
        return cls

    return add


def removed_names(module: str) -> dict[str, Callable[[str], Any]]:
    """Return ``{"__getattr__": f}``, where f resolves the module's removed names with a warning; {} if no name was removed."""

    def find(name: str) -> Any:
        if name not in REMOVED_NAMES[module]:
            raise AttributeError(f"module 'flwr_robustcomp.{module}' has no attribute {name!r}")
        path, _, new = REMOVED_NAMES[module][name].partition(" ")
        warn(f"{module}.{name}", new or path.replace(":", "."))
        return pkgutil.resolve_name(f"flwr_robustcomp.{path}")

    return {"__getattr__": find} if module in REMOVED_NAMES else {}

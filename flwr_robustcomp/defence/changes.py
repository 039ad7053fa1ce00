"""The option ``stages``, which adds, removes or tunes single stages of a chain."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from flwr_robustcomp.component import Component, build, resolve
from flwr_robustcomp.construction import constructed, replaced
from flwr_robustcomp.defence.default import STAGES, default_defence
from flwr_robustcomp.defence.log import LOG
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.stages.comparison import Comparison
from flwr_robustcomp.defence.stages.leniency import IdleDiscount, Leniency
from flwr_robustcomp.errors import UnknownKeyError, did_you_mean, printable, require

__all__ = ["StageChanges", "with_changes"]

StageChanges = Mapping[str, Any]
"""By a stage's name: False to remove it, True to keep it, some of its parameters, or another stage for its place."""

_ALLOWED = "true, false, a table of parameters, or a stage's name or import path"

_OF_DEFAULTS = {stage.name for strict in (False, True) for stage in default_defence(strict=strict)} | {IdleDiscount.name}
"""The stages that an app may declare as true or false, whichever of them its other settings leave in the chain."""


def with_changes(stages: Sequence[Stage], changes: StageChanges) -> list[Stage]:
    """Return the chain's stages after the ``changes``, or raise `ConfigurationError`. New stages come last."""
    require(isinstance(changes, Mapping), "stages", changes, 'a table by stage name, such as {"catch-up": false}')
    by_name = {stage.name: stage for stage in stages}
    if any(stage.reads_directions for stage in stages):  # it runs unlisted, and can be tuned all the same
        by_name.setdefault(Comparison.name, Comparison())
    # `IdleDiscount` belongs to the `Leniency` that the other changes leave.
    for key, change in sorted(changes.items(), key=lambda item: _name_of(str(item[0]), by_name) == IdleDiscount.name):
        name = _name_of(str(key), by_name)
        field = f"stages.{printable(name)}"
        names_stage = isinstance(change, str) and (change in STAGES or ":" in change)
        require(names_stage or isinstance(change, bool | Mapping | Stage), field, change, _ALLOWED)
        leniency = by_name.get(Leniency.name)
        if name == IdleDiscount.name and isinstance(leniency, Leniency):
            by_name[Leniency.name] = _with_idle_discount(field, leniency, change)
        elif isinstance(change, Stage):
            by_name[name] = change
        elif isinstance(change, str):
            by_name[name] = _built(field, {"name": change})
        elif isinstance(change, Mapping) and "name" in change:
            by_name[name] = _built(field, change)
        elif name not in by_name and name in _OF_DEFAULTS and isinstance(change, bool):
            remedy = f'; set it to "{name}" to add it' if change else ""
            LOG.info("%s changes nothing, because this chain lacks that stage%s", field, remedy)
        elif name not in by_name:
            known = ", ".join(by_name) or "none"
            raise UnknownKeyError(f"{field} is no stage of this chain, which has: {known}{did_you_mean(name, by_name)}")
        elif isinstance(change, Mapping):
            by_name[name] = _with_parameters(field, name, by_name[name], change)
        elif not change:
            require(name != Comparison.name, field, change, "left in, because it only runs for the stages that need it")
            del by_name[name]
    changed = {key: stage for key, stage in by_name.items() if stage in stages or stage != Comparison()}
    names = [stage.name for stage in changed.values()]
    for key, stage in changed.items():
        is_second = key != stage.name and names.count(stage.name) > 1
        require(
            not is_second, f"stages.{printable(key)}", stage.name, f"a stage that the chain lacks, or under stages.{stage.name}"
        )
    return [*changed.values()]


def _name_of(key: str, stages: Mapping[str, Stage]) -> str:
    """Return the stage's name that a key stands for. The keys of a run config arrive with underscores for dashes."""
    return key if key in stages else key.replace("_", "-")


def _with_idle_discount(field: str, leniency: Leniency, change: Any) -> Leniency:
    """Return ``leniency`` with the share of its `IdleDiscount` changed. A share of 1 switches that stage off."""
    if isinstance(change, bool):
        return leniency if change else replaced(leniency, idle_share=1.0)
    require(isinstance(change, Mapping) and change.keys() == {"share"}, field, change, "true, false, or a table with a share")
    discount = _with_parameters(field, IdleDiscount.name, leniency.idle_discount, change)
    return replaced(leniency, idle_share=discount.share)


def _built(field: str, table: Mapping[str, Any]) -> Stage:
    parameters = dict(table)
    name = parameters.pop("name")
    require(isinstance(name, str), f"{field}.name", name, "a stage's name or import path")
    stage_class = resolve(field, STAGES, name, base=Stage)
    return _with_parameters(field, name, constructed(stage_class), parameters)  # type: ignore[no-any-return]


def _with_parameters(field: str, name: str, part: Any, parameters: Mapping[str, Any]) -> Any:
    """Return a copy of a dataclass with some fields set. A table sets fields of a dataclass within it."""
    values = {str(key).replace("-", "_"): value for key, value in parameters.items()}
    inner_parts = {
        key: _with_parameters(f"{field}.{key}", key, getattr(part, key), value)
        for key, value in values.items()
        if isinstance(value, Mapping) and dataclasses.is_dataclass(getattr(part, key, None))
    }
    values |= inner_parts
    hidden = [known.name for known in dataclasses.fields(part) if not known.repr]
    set_by_chain = [key for key in hidden if not dataclasses.is_dataclass(getattr(part, key))]
    checked = build(field, {name: type(part)}, Component(name=name, **values), reserved=set_by_chain)
    return replaced(part, **{key: getattr(checked, key) for key in values})

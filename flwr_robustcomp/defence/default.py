"""The default stages, the parser for chains, and the option ``stages``, which changes single ones."""

from __future__ import annotations

import dataclasses
from collections import ChainMap
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from flwr_robustcomp._internal.user_files import MAX_NESTING
from flwr_robustcomp.component import Component, build, resolve
from flwr_robustcomp.construction import constructed, replaced
from flwr_robustcomp.defence.length_screen import LengthScreen
from flwr_robustcomp.defence.measurements import LOG
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.stages import STAGES, members_of
from flwr_robustcomp.defence.stages.comparison import Comparison
from flwr_robustcomp.defence.stages.leniency import IdleDiscount, Leniency
from flwr_robustcomp.defence.stages.limits import ArrayLimit, CoordinateLimit
from flwr_robustcomp.defence.stages.response import Response
from flwr_robustcomp.errors import UnknownKeyError, did_you_mean, printable, require
from flwr_robustcomp.filters import FILTERS, Filter

_Member = Filter | Stage | str | Mapping[str, Any]

Chain = str | Filter | Stage | Sequence[_Member]
"""A defence specification: filters followed by stages, as objects, names, import paths, or tables with a ``name``.

Strings may be joined by ``+``.
"""

VectorKind = Literal["updates", "sparse updates", "dense vectors", "flat vectors"]
"""The input of a defence. A strategy may show it vectors of its own, with the model's arrays ("dense") or without ("flat")."""

_DEFAULT = (
    # How long may an update be?
    "norm-limit",
    "array-limit",
    # How much does each node count?
    "leniency",
    "size-fading",
    "lookalikes",
    "response",
    "reputation",
    "trigger-screen",
    # What is their sum?
    "coordinate-limit",
    "overreach",
    # How far does the model move?
    "catch-up",
)

_STRICT_FORMS = {"leniency": (), "lookalikes": ("lookalike-screen",), "trigger-screen": ("trigger-screen", "input-screen")}

_STRICT = tuple(form for name in _DEFAULT for form in _STRICT_FORMS.get(name, (name,)))

DEFENCE = "+".join(_DEFAULT)
"""The default chain of filters and stages, as names joined by "+"."""

WITNESS = "root-witness"
"""The stage that weights the nodes by a root."""

RECIPE = "loose-clipping+directions+spectral"
"""The filters before a rule other than the mean, and of a strategy that filters dense vectors."""

ROOT_FILTER = "fl-trust"
"""The filter that takes the place of `RECIPE` if the server has a root."""


def default_defence(*, strict: bool = False) -> tuple[Stage, ...]:
    """Return the default stages of `RobustCompressed`. They run after its length screen; `in_running_order` adds two more.

    The ``strict`` ones lack `Leniency`, and drop colluders and the nodes with other inputs.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import default_defence
    >>> default_defence()[0].name
    'norm-limit'
    """
    names = _STRICT if strict else _DEFAULT
    return tuple(STAGES[name]() for name in names)


def default_chain(vectors: VectorKind, *, mean: bool = True, rooted: bool = False, strict: bool = False) -> str:
    """Return the names of the default stages; or those of `RECIPE`, unless the step is the ``mean`` of the updates."""
    if mean and vectors in ("updates", "sparse updates"):
        names = list(_STRICT if strict else _DEFAULT)
        if vectors == "sparse updates":
            names.remove(CoordinateLimit.name)
        return "+".join([WITNESS, *names] if rooted else names)
    if rooted:
        return ROOT_FILTER
    if vectors == "flat vectors":
        return RECIPE
    if mean:
        return f"{RECIPE}+{ArrayLimit.name}+{CoordinateLimit.name}"
    return f"{RECIPE}+{ArrayLimit.name}"  # another rule is itself a limit on the coordinates


def is_strict(names: str) -> bool:
    """Whether a chain has the stages that make a run strict, as far as they apply to sparse updates, and no `Leniency`."""
    stages = set(names.split("+"))
    required = set(default_chain("sparse updates", strict=True).split("+")) - {Response.name, "trigger-screen"}
    return stages >= required and Leniency.name not in stages


def in_running_order(stages: Sequence[Stage], sketch: int | None) -> list[Stage]:
    """Move the stages that change the sum to the end, and the `Comparison` before its first reader.

    That stage is added unless it is listed, and works on ``sketch`` coordinates unless it has a number of its own.
    `Leniency` brings `IdleDiscount` along.
    """
    ordered = _with_comparison(sorted(stages, key=lambda stage: stage.runs_last), sketch)
    leniency = next((stage for stage in ordered if isinstance(stage, Leniency)), None)
    if leniency is not None:
        ordered.insert(ordered.index(leniency), leniency.idle_discount)
    return ordered


def _with_comparison(ordered: list[Stage], sketch: int | None) -> list[Stage]:
    reader = next((stage for stage in ordered if stage.reads_directions), None)
    comparison = next((stage for stage in ordered if isinstance(stage, Comparison)), None)
    if comparison is None:
        if reader is not None:
            ordered.insert(ordered.index(reader), Comparison(reader.trim, sketch=sketch))
        return ordered
    position = min(ordered.index(comparison), ordered.index(reader or comparison))
    ordered.remove(comparison)
    ordered.insert(position, replaced(comparison, sketch=comparison.sketch or sketch))
    return ordered


def parse_chain(chain: Chain, trim: int | float) -> tuple[tuple[Filter, ...], tuple[Stage, ...]]:
    """Build the filters and clipping stages that ``chain`` names. ``trim`` is their default number of attackers."""
    members = members_of(chain)
    require(LengthScreen.name not in members, "filters", chain, "a chain without length-screen, which length_screen sets")
    built = [_build_member(member, trim) for member in members]
    filters = tuple(member for member in built if isinstance(member, Filter))
    stages = tuple(member for member in built if isinstance(member, Stage))
    names = [stage.name for stage in stages]
    running = [stage.name for stage in in_running_order(stages, None)]
    require(len(set(running)) == len(running), "filters", running, "stages with different names")
    require((*filters, *stages) == tuple(built), "filters", chain, f"a chain with {'+'.join(names)} at its end")
    for stage in stages[1:]:
        require(not stage.uses_root, "filters", chain, f"a chain with {stage.name} before the other stages")
    return filters, stages


def with_root_stage(stages: Sequence[Stage], trim: int | float) -> tuple[Stage, ...]:
    """Put the stage that uses a root before the others, unless there are none, or one of them uses it."""
    if not stages or any(stage.uses_root for stage in stages):
        return tuple(stages)
    return (STAGES[WITNESS](trim), *stages)


_REMOVED = ("opposition", "profile", "groups")
_REPLACED = "left out: the default stages have replaced that filter"

_MEMBERS = ChainMap[str, Any](FILTERS, STAGES)


def _build_member(member: _Member, trim: int | float) -> Filter | Stage:
    if isinstance(member, Mapping):
        require(isinstance(member.get("name"), str), "filters", member, "tables with a name")
        require(member["name"] not in _REMOVED, "filters", member["name"], _REPLACED)
        return _build_member(build("filters", _MEMBERS, Component(**member), base=(Filter, Stage)), trim)
    if isinstance(member, Filter | Stage):
        require(isinstance(getattr(member, "name", None), str), "filters", member, "a class with the attribute name")
        if member.trim:
            return member
        return replaced(member, trim=trim)
    require(isinstance(member, str), "filters", member, "instances of Filter or Stage, or their names")
    require(member not in _REMOVED, "filters", member, _REPLACED)
    require(member.count(":") <= MAX_NESTING, "filters", printable(member, 40), f"nested at most {MAX_NESTING} deep")
    over_time, colon, name = member.partition(":")
    if colon and over_time == "over-time":
        inner = _build_member(name, 0)
        require(isinstance(inner, Filter), "filters", member, "a filter after over-time")
        return replaced(FILTERS[over_time](trim), filter=inner)
    cls = resolve("filters", _MEMBERS, member, base=(Filter, Stage))
    built: Filter | Stage = constructed(cls, trim)
    return built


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

"""The tables of settings in the documentation, from the code: ``python -m scripts.settings_tables`` writes them.

A page asks for one by two marks, ``<!-- settings: policy -->`` and ``<!-- /settings -->``; what is between them is replaced.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel

from flwr_robustcomp import clients, compressors, filters, stages, strategies
from flwr_robustcomp.clients.attacks import ATTACK_MODS
from flwr_robustcomp.component import Component, parameters_of
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS, Choice, Compressor
from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.defence.stages import STAGES
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.settings import Settings
from flwr_robustcomp.simulations import Scenario, attacks, problems
from flwr_robustcomp.simulations.attacks import COLLUSIONS
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.simulations.scenario.scenario import ATTACK_ALIASES
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.strategies import Arrivals, Policy, RobustCompressed
from flwr_robustcomp.strategies.flower.builtin import _RANGES, FLOWER_STRATEGIES, NEED_CLIENTS
from flwr_robustcomp.strategies.names import ALIASES
from flwr_robustcomp.strategies.registry import OURS, STEPS, settable
from flwr_robustcomp.wire.downlink import DOWNLINKS

__all__ = ["PAGES", "TABLES", "descriptions", "written"]

Rows = Iterable[tuple[str, ...]]

_ROOT = Path(__file__).parents[1]
PAGES = tuple(_ROOT / "docs/reference" / name for name in ("settings.md", "components.md", "scenarios.md"))
_MARKED = re.compile(r"(<!-- settings: ([\w-]+) -->\n).*?(<!-- /settings -->)", re.DOTALL)
_SECTION = re.compile(r"^(?:Parameters|Attributes)\n-{3,}\n(.*?)(?=^\S[^\n]*\n-{3,}$|\Z)", re.MULTILINE | re.DOTALL)
_ITEM = re.compile(r"^(\w[\w, ]*?)(?: : [^\n]*)?\n((?:(?: {4}[^\n]*)?\n?)+)", re.MULTILINE)

_PUBLIC = (attacks, clients, compressors, filters, problems, stages, strategies)

_UNRANGED = {
    "eta_l": "a number",
    "num_malicious_nodes": "an integer from 0",
    "num_nodes_to_select": "an integer from 1",
    "selection_rule": "a function, so only in Python",
    "train_loss_key": "the name of a metric",
}
"""The values of the parameters of Flower's strategies that `_RANGES` does not list."""


def _parameters(factory: Callable[..., Any], parameters: Iterable[inspect.Parameter] | None = None, **instead: Any) -> Rows:
    """Yield name, default and meaning of each parameter; ``instead`` has defaults that differ from the constructor's."""
    meanings = descriptions(factory)
    for item in parameters_of(factory) if parameters is None else parameters:
        default = _toml(instead.get(item.name, _default(factory, item)))
        yield f"`{item.name}`", default, _with_choices(meanings[item.name], item.annotation)


def _with_choices(meaning: str, hint: Any) -> str:
    """Add the values of a `Literal` to a parameter's meaning, unless it names them all."""
    choices = get_args(hint) if get_origin(hint) is Literal else ()
    if all(f'"{choice}"' in meaning for choice in choices):
        return meaning
    return f"{meaning} One of {', '.join(map(_toml, choices))}."


def _linked(name: str, factory: Callable[..., Any]) -> str:
    """Return a member's name, as a link from docs/reference to its class if that is public."""
    if not any(factory.__name__ in package.__all__ for package in _PUBLIC):
        return f"`{name}`"
    source = Path(inspect.getfile(factory)).relative_to(_ROOT).as_posix()
    return f"[`{name}`](../../{source}#{factory.__name__})"


def _members(registry: Mapping[str, Callable[..., Any]]) -> Rows:
    """Yield the parameters of all members of a registry, each with its name before the first."""
    for name, factory in registry.items():
        for i, row in enumerate([*_parameters(factory)] or [("", "", "no parameters")]):
            yield ("" if i else _linked(name, factory), *row)


def _fields(model: type[BaseModel]) -> Rows:
    meanings = descriptions(model)
    for name, field in model.model_fields.items():
        default = "required" if field.is_required() else _toml(field.get_default(call_default_factory=True))
        yield f"`{name}`", default, meanings[name]


def _index(
    registry: Mapping[str, Callable[..., Any]],
    *hidden: str,
    settable_of: Callable[[str], Iterable[inspect.Parameter]] | None = None,
) -> Rows:
    """Yield each member of a registry with its docstring's first line, and its parameters but the ``hidden`` ones."""
    for name, factory in sorted(registry.items()):
        candidates = parameters_of(factory) if settable_of is None else settable_of(name)
        parameters = [item for item in candidates if item.name not in hidden]
        defaults = [f"`{item.name}` = {_toml(_default(factory, item))}" for item in parameters]
        yield _linked(name, factory), _cell(inspect.getdoc(factory).partition("\n")[0]), ", ".join(defaults)


def _defaults(registry: Mapping[str, Callable[..., Any]], *hidden: str) -> Rows:
    """Yield the rows of `_index` without the summaries, for a registry whose members another page describes."""
    for name, _, defaults in _index(registry, *hidden):
        yield name, defaults


def _aliases(aliases: Mapping[str, Iterable[str]]) -> Rows:
    for name, others in aliases.items():
        yield ", ".join(f"`{other}`" for other in others), f"`{name}`"


def _flower_strategies() -> Rows:
    for name, cls in FLOWER_STRATEGIES.items():
        rows = [
            (
                f"`{item.name}`",
                "required" if NEED_CLIENTS.get(name) == item.name else _toml(item.default),
                _range(cls, item.name),
            )
            for item in settable(name)
            if item.name != "step_size"  # the page says that all have it
        ]
        for i, row in enumerate(rows or [("", "", "no parameters")]):
            yield ("" if i else f"`{name}`", *row)


def _range(cls: type, parameter: str) -> str:
    """Return the values that a parameter of one of Flower's strategies may have."""
    for kind, name, low, high, open_low in _RANGES:
        if name == parameter and issubclass(cls, kind):
            return f"{'above' if open_low else 'at least'} {low:g}" + (f" and below {high:g}" if high < math.inf else "")
    return _UNRANGED[parameter]


def _added(name: str) -> list[inspect.Parameter]:
    """Return a strategy's parameters, without ``radius`` and those that it inherits from another registered strategy."""
    bases = [base for base, cls in OURS.items() if cls in OURS[name].__mro__[1:]]
    inherited = {"radius", *(parameter.name for base in bases for parameter in settable(base))}
    return [parameter for parameter in settable(name) if parameter.name not in inherited]


_PARAMETER = ("parameter", "default", "meaning")
_FIELD = ("field", "default", "meaning")
_INDEX = ("name", "what it does", "parameters")
_DEFAULTS = ("name", "parameters")
_NAME = ("name", *_PARAMETER)

_OTHERS = {name: cls for name, cls in OURS.items() if cls is not RobustCompressed}
_PUBLIC_STAGES = {name: cls for name, cls in STAGES.items() if cls.__name__ in stages.__all__}

TABLES: dict[str, tuple[tuple[str, ...], Callable[[], Rows]]] = {
    "keys": (("key", "default", "meaning"), partial(_fields, Settings)),
    "default-strategy": (_PARAMETER, partial(_parameters, RobustCompressed, settable("robust-compressed"), filters=DEFENCE)),
    "strategies": (_INDEX, partial(_index, _OTHERS, settable_of=_added)),
    "flower-strategies": (("name", "parameter", "default", "allowed"), _flower_strategies),
    "compressors": (_DEFAULTS, partial(_defaults, COMPRESSORS)),
    "choices": (_INDEX, partial(_index, CHOICES)),
    "downlinks": (_NAME, partial(_members, DOWNLINKS)),
    "steps": (_INDEX, partial(_index, STEPS)),
    "stages": (_INDEX, partial(_index, _PUBLIC_STAGES, "trim", "root", "limits", "idle_share")),
    "filters": (_DEFAULTS, partial(_defaults, FILTERS, "trim")),
    "scenario": (_FIELD, partial(_fields, Scenario)),
    "suite": (_FIELD, partial(_fields, Suite)),
    "problems": (_INDEX, partial(_index, PROBLEMS, "nodes", "seed")),
    "attacks": (_INDEX, partial(_index, ATTACK_MODS, "partitions", "schedule", "seed", "reply", "uncompressed", "key")),
    "collusions": (_INDEX, partial(_index, COLLUSIONS)),
    "rule-names": (("in the field", "here"), partial(_aliases, ALIASES)),
    "attack-names": (("in the field", "here"), partial(_aliases, ATTACK_ALIASES)),
    "policy": (_PARAMETER, partial(_parameters, Policy)),
    "arrivals": (_PARAMETER, partial(_parameters, Arrivals)),
}
"""The head and the rows of each table, by the name that marks use."""


def written(text: str) -> str:
    """Return a page with its tables as they should be."""
    return _MARKED.sub(lambda match: match[1] + _table(*TABLES[match[2]]) + match[3], text)


def _table(head: tuple[str, ...], rows: Callable[[], Rows]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in [head, ["---"] * len(head), *rows()])


def _default(factory: Callable[..., Any], parameter: inspect.Parameter) -> Any:
    """Return the default of a parameter, that of a dataclass's factory included."""
    if dataclasses.is_dataclass(factory):
        for item in dataclasses.fields(factory):
            if item.name == parameter.name and item.default_factory is not dataclasses.MISSING:
                return item.default_factory()
    return parameter.default


def _toml(value: Any) -> str:
    """Return a value as a run config would have it, as Markdown."""
    match value:
        case inspect.Parameter.empty:
            return "required"
        case None | ():
            return "*none*"
        case bool():
            return f"`{str(value).lower()}`"
        case str():
            return f'`"{value}"`'
        case Component() | Compressor() | Choice():
            return f'`"{value.name}"`'
        case list() | tuple():
            return "`[" + ", ".join(_toml(item).strip("`") for item in value) + "]`"
        case _ if dataclasses.is_dataclass(value):
            return f"`{type(value).__name__}()`"
        case _:
            return f"`{value}`"


def descriptions(factory: Callable[..., Any]) -> dict[str, str]:
    """Return what the docstring of a class and those of its bases say of each parameter, in one line of Markdown each."""
    meanings: dict[str, str] = {}
    for item in reversed(factory.__mro__ if isinstance(factory, type) else (factory,)):
        for section in _SECTION.findall(inspect.cleandoc(item.__doc__ or "")):
            for names, text in _ITEM.findall(section + "\n"):
                meanings |= dict.fromkeys(names.split(", "), _cell(text))
    return meanings


def _cell(text: str) -> str:
    """Return the text of a docstring as it can stand in a table of Markdown."""
    line = " ".join(text.split()).replace("``", "`").replace("|", r"\|")
    escapes = {"*": r"\*", "<": "&lt;"}
    return re.sub(r"`[^`]*`|[*<]", lambda match: escapes.get(match[0], match[0]), line)


def main() -> None:
    """Rewrite the tables of the pages."""
    for page in PAGES:
        page.write_text(written(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main()

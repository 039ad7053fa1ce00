"""`robustcomp list`: list the attacks, compressors, defences, filters and problems that a simulation file can name."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated

import typer
from rich import box
from rich.table import Table
from rich.text import Text

from flwr_robustcomp.cli import console
from flwr_robustcomp.errors import require_one_of

__all__ = ["KINDS", "list_command"]


def _attacks() -> dict[str, str]:
    from flwr_robustcomp.simulations.attacks import ATTACKS
    from flwr_robustcomp.simulations.scenario.attack_names import ATTACK_ALIASES

    return _summaries(ATTACKS.docstrings(), ATTACK_ALIASES)


def _compressors() -> dict[str, str]:
    from flwr_robustcomp.compressors import CHOICES, COMPRESSORS

    return _summaries(COMPRESSORS.docstrings() | CHOICES.docstrings())


def _defences() -> dict[str, str]:
    from flwr_robustcomp.filters import FILTERS
    from flwr_robustcomp.strategies.flower.builtin import FLOWER_STRATEGIES, NEED_CLIENTS
    from flwr_robustcomp.strategies.names import ALIASES, FILTER_RULES
    from flwr_robustcomp.strategies.registry import OURS

    flowers = {name: inspect.getdoc(cls) or "" for name, cls in FLOWER_STRATEGIES.items() if name not in NEED_CLIENTS}
    rules = {name: text for name, text in FILTERS.docstrings().items() if name in FILTER_RULES}
    return _summaries(OURS.docstrings() | flowers | rules, ALIASES)


def _filters() -> dict[str, str]:
    from flwr_robustcomp.filters import FILTERS

    return _summaries(FILTERS.docstrings())


def _problems() -> dict[str, str]:
    from flwr_robustcomp.simulations.problems import PROBLEMS

    return _summaries(PROBLEMS.docstrings())


def _summaries(docstrings: Mapping[str, str], aliases: Mapping[str, Sequence[str]] | None = None) -> dict[str, str]:
    """Return the first line of each docstring, and the further names under which its component is known."""
    lines = {name: text.partition("\n")[0] for name, text in docstrings.items()}
    return lines | {
        name: f"{lines[name]} Also: {', '.join(names)}." for name, names in (aliases or {}).items() if name in lines
    }


KINDS: dict[str, Callable[[], dict[str, str]]] = {
    "attacks": _attacks,
    "compressors": _compressors,
    "defences": _defences,
    "filters": _filters,
    "problems": _problems,
}
"""For each kind of component, a function that returns their summaries by name. Filters are stages of ``robust-compressed``."""

_ALSO = {"rules": "defences", "strategies": "defences"}
"""Alternative names that `robustcomp list` accepts for a kind of component, as {alias: kind}."""


def list_command(
    kind: Annotated[str, typer.Argument(help=f"One of {', '.join(KINDS)}.")],
) -> None:
    """List the attacks, compressors, defences, filters or problems that a simulation file can use."""
    console.end_quickly()
    kind = _ALSO.get(kind, kind)
    require_one_of(KINDS, "kind", kind)
    table = Table(box=box.SIMPLE, show_header=False, padding=(0, 2, 0, 0))
    table.add_column(no_wrap=True)
    for name, summary in sorted(KINDS[kind]().items()):
        table.add_row(name, Text(summary))
    console.out.print(table)

"""`robustcomp list`: list the attacks, compressors, defences, filters and problems that a simulation file can name."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Annotated

import typer
from rich import box
from rich.table import Table
from rich.text import Text

from flwr_robustcomp.cli import console
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS
from flwr_robustcomp.errors import require_one_of
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.simulations.scenario.attack_names import ATTACK_ALIASES
from flwr_robustcomp.simulations.scenario.setup import SCENARIO_STRATEGIES
from flwr_robustcomp.strategies.names import ALIASES, FILTER_RULES
from flwr_robustcomp.strategies.registry import find_strategy

__all__ = ["KINDS", "list_command"]

KINDS: dict[str, Mapping[str, object]] = {
    "attacks": ATTACKS,
    "compressors": {**COMPRESSORS, **CHOICES},
    "defences": {
        **{name: find_strategy("strategy", name) for name in SCENARIO_STRATEGIES},
        **{name: FILTERS[name] for name in FILTER_RULES},
    },
    "filters": FILTERS,
    "problems": PROBLEMS,
}
"""The components that `robustcomp list` shows, by kind and name. Filters are stages of the ``robust-compressed`` defence."""

_ALIASES = {"attacks": ATTACK_ALIASES, "defences": ALIASES}
"""The further names under which these kinds of component are known."""

_ALSO = {"rules": "defences", "strategies": "defences"}
"""Alternative names that `robustcomp list` accepts for a kind of component, as {alias: kind}."""


def list_command(
    kind: Annotated[str, typer.Argument(help=f"One of {', '.join(KINDS)}.")],
) -> None:
    """List the attacks, compressors, defences, filters or problems that a simulation file can use."""
    kind = _ALSO.get(kind, kind)
    require_one_of(KINDS, "kind", kind)
    table = Table(box=box.SIMPLE, show_header=False, padding=(0, 2, 0, 0))
    table.add_column(no_wrap=True)
    for name, component in sorted(KINDS[kind].items()):
        summary = (inspect.getdoc(component) or "").partition("\n")[0]
        aliases = ", ".join(_ALIASES.get(kind, {}).get(name, ()))
        table.add_row(name, Text(f"{summary} Also: {aliases}." if aliases else summary))
    console.out.print(table)

"""`python -m benchmarks`: measure and print. benchmarks/speed.md has the figures of the default recipe."""

from __future__ import annotations

import argparse

from rich.console import Console

from benchmarks.harness.machine import describe
from benchmarks.speed import imports, interfaces, large, nodes, recipe, rounds, search, smollm, superlink

_RECIPE = {
    "server": recipe.server,
    "large": large.measure,
    "client": recipe.client,
    "costly": recipe.costly,
    "scaling": recipe.scaling,
}
_SUBJECTS = {
    **_RECIPE,
    "large-short": large.short,
    "growth": large.growth,
    "nodes": nodes.measure,
    "deployed-smollm": smollm.large,
    "reversed-smollm": smollm.reversing_node,
    "deployed-sklearn": superlink.sklearn,
    "search": search.measure,
    "rounds": rounds.beside_byzfl,
    "arrays": rounds.many_arrays,
    "imports": imports.measure,
    "interfaces": interfaces.measure,
}


def main() -> None:
    """Measure what the command line asks for; by default the default recipe."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description="Measure speed, size and memory side by side.")
    parser.add_argument("--only", action="append", choices=_SUBJECTS, help="measure this subject only; may be repeated")
    parser.add_argument("--quick", action="store_true", help="small sizes, to see that it works")
    options = parser.parse_args()

    console = Console() if Console().is_terminal else Console(width=140)
    console.print("\n".join(describe()), highlight=False)
    for name in options.only or _RECIPE:
        with console.status(f"measuring: {name}"):
            section = _SUBJECTS[name](options.quick)
        section.show(console)


if __name__ == "__main__":
    main()

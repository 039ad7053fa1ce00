"""`python -m benchmarks.accuracy.privacy`: epsilon, Byzantine share, bits and accuracy: the tables of benchmarks/accuracy.md.

180 short runs, about twenty minutes on one core; it resumes. The second table is about secure aggregation over groups of
nodes, which the filter ``bucketing`` stands for: what comes after it sees means of groups alone.
"""

from __future__ import annotations

import argparse
import math
import re
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp import __version__
from flwr_robustcomp.observers.records.curves import Curves
from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.strategies.defence.default import RECIPE
from flwr_robustcomp.theory import noise_for

__all__ = ["BOTH", "BYZANTINE", "EPSILONS", "GROUPS", "NOISE", "ROWS", "private", "scenarios", "summed", "tables", "written"]

NODES, ROUNDS, SEEDS = 200, 10, (0, 1, 2)
EPSILONS = (math.inf, 32.0, 8.0, 2.0)
GROUPS, BYZANTINE = (0, 1, 2, 3), (10, 20, 40)
"""Groups of 2**k nodes."""

NOISE = "*standard deviation of the noise, in units of C*"

BOTH = "directions+spectral+norm-limit+array-limit+size-fading+lookalikes+reputation+coordinate-limit+overreach+catch-up"
"""The spectral filters before the default stages that limit and weight the updates."""

_LAST = 3
"""Accuracy is the mean over so many last rounds, and over the seeds."""

ROWS: dict[str, dict[str, Any]] = {
    "no attackers, uncompressed": {"compressor": "identity"},
    "no attackers": {},
    "no attackers, default defence": {"filters": None, "trim": 40},
    "no attackers, spectral filters": {"filters": RECIPE, "trim": 40},
    "10 % attackers, default defence": {"byzantine": 20, "filters": None, "trim": 20},
    "10 % attackers, spectral filters": {"byzantine": 20, "filters": RECIPE, "trim": 20},
    "20 % attackers, no defence": {"byzantine": 40},
    "20 % attackers, default defence": {"byzantine": 40, "filters": None, "trim": 40},
    "20 % attackers, spectral filters": {"byzantine": 40, "filters": RECIPE, "trim": 40},
    "20 % attackers who evade these filters": {"byzantine": 40, "filters": RECIPE, "trim": 40, "attack": "under-eigenvalue"},
    "20 % attackers, both defences": {"byzantine": 40, "filters": BOTH, "screen": "auto", "trim": 40},
    "no attackers, ten classes and 650 coordinates": {"problem": {"name": "classification", "model": "logistic"}},
}
"""The settings of each row of the first table."""


def private(
    epsilon: float, seed: int, *, filters: str | None = "", screen: float | str = 0.0, trim: int = 0, **changes: Any
) -> Scenario:
    """Return a run in which all replies of a node together cost epsilon. With ``filters=None`` it has the default defence."""
    defence = {} if filters is None else {"filters": filters, "length_screen": screen}
    strategy = {"name": "robust-compressed", "trim": trim, "step_size": 3.0, **defence}
    fields: dict[str, Any] = {
        "problem": {"name": "logistic-regression", "data": "digits"},
        "compressor": {"name": "drive", "unbiased_scale": True},
        "privacy": {"name": "local", "epsilon": epsilon, "clipping_norm": 0.5},
        "attack": "under-threshold",
        **changes,
    }
    return Scenario.parse({**fields, "nodes": NODES, "rounds": ROUNDS, "strategy": strategy, "seed": seed})


def summed(doublings: int, attackers: int, seed: int) -> Scenario:
    """Return a run without noise whose server sees the means of groups of 2**doublings nodes."""
    groups = math.ceil(NODES / 2**doublings)
    filters = "+".join(["bucketing"] * doublings + [RECIPE])
    trim = min(attackers, (groups - 3) // 2)  # the filters need a majority of honest groups
    attack = {"name": "inner-product", "epsilon": 30.0}
    return private(math.inf, seed, filters=filters, trim=trim, byzantine=attackers, attack=attack)


def tables(curves: Curves) -> dict[str, str]:
    """Return the tables of benchmarks/accuracy.md by the names of their marks."""

    def cell(scenarios: Sequence[Scenario]) -> str:
        found = [float(record["accuracy"]) for one in scenarios for record in curves[one.key][-_LAST:]]
        return f"{statistics.mean(found):.2f}"

    budgets = [["run", *("no noise" if epsilon == math.inf else f"epsilon = {epsilon:g}" for epsilon in EPSILONS)]]
    budgets.append([NOISE, *(f"{noise_for(epsilon, ROUNDS):.1f}" for epsilon in EPSILONS)])
    for name, changes in ROWS.items():
        budgets.append([name, *(cell([private(epsilon, seed, **changes) for seed in SEEDS]) for epsilon in EPSILONS)])
    groups = [["nodes in a group", *(f"{100 * attackers // NODES} % Byzantine" for attackers in BYZANTINE)]]
    for doublings in GROUPS:
        groups.append([f"{2**doublings}", *(cell([summed(doublings, attackers, s) for s in SEEDS]) for attackers in BYZANTINE)])
    return {"budgets": _table(budgets), "groups": _table(groups)}


def written(page: str, curves: Curves) -> str:
    """Return the page with these tables between its marks."""
    for name, table in tables(curves).items():
        marks = re.compile(rf"(<!-- {name} -->\n).*?(<!-- /{name} -->)", re.DOTALL)
        page = marks.sub(lambda found, table=table: f"{found[1]}{table}\n{found[2]}", page)  # type: ignore[misc]
    return page


def _table(rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table whose last column names the release that measured it."""
    names, *cells = rows
    header = f"| {' | '.join(names)} | release |"
    alignments = "|---|" + "--:|" * (len(names) - 1) + "---|"
    lines = [f"| {' | '.join(row)} | {__version__} |" for row in cells]
    return "\n".join([header, alignments, *lines])


def scenarios() -> list[Scenario]:
    """Return all runs, those of the first seed first."""
    return [
        one
        for seed in SEEDS
        for one in (
            *(private(epsilon, seed, **changes) for epsilon in EPSILONS for changes in ROWS.values()),
            *(summed(doublings, attackers, seed) for doublings in GROUPS for attackers in BYZANTINE),
        )
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=Path, default=Path("out/privacy"))
    parser.add_argument("--out", type=Path, default=Path("benchmarks/accuracy.md"))
    options = parser.parse_args()
    curves = run_cells(scenarios(), options.records)
    options.out.write_text(written(options.out.read_text(encoding="utf-8"), curves), encoding="utf-8")


if __name__ == "__main__":
    main()

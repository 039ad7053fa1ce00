"""What noise on the nodes costs, with and without attackers (benchmarks/accuracy.md#local-noise). Finished runs are skipped."""

from __future__ import annotations

import argparse
import math
import statistics
from pathlib import Path
from typing import Any

from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.theory import noise_for

NODES, ROUNDS, SEEDS = 200, 10, (0, 1, 2)
EPSILONS = (math.inf, 32.0, 8.0)

LAST = 3
"""Accuracy is the mean over so many last rounds, and over the seeds."""

NOISE = "*standard deviation of the noise, over the clipping norm*"

ROWS: dict[str, dict[str, Any]] = {
    "no attackers, default defence": {},
    "20 % attackers, no defence": {"byzantine": 40, "is_defended": False},
    "20 % attackers, default defence": {"byzantine": 40},
    "no attackers, ten classes and 650 coordinates": {"problem": {"name": "classification", "model": "logistic"}},
}
"""The settings of each row of the table."""


def private(epsilon: float, seed: int, *, is_defended: bool = True, **changes: Any) -> Scenario:
    """Return a run in which all replies of a node together cost epsilon."""
    defence = {"trim": NODES // 5} if is_defended else {"trim": 0, "filters": "", "length_screen": 0.0}
    strategy = {"name": "robust-compressed", "step_size": 3.0, **defence}
    fields: dict[str, Any] = {
        "problem": {"name": "logistic-regression", "data": "digits"},
        "compressor": {"name": "drive", "unbiased_scale": True},
        "privacy": {"name": "local", "epsilon": epsilon, "clipping_norm": 0.5},
        "attack": "under-threshold",
        **changes,
    }
    return Scenario.parse({**fields, "nodes": NODES, "rounds": ROUNDS, "strategy": strategy, "seed": seed})


def accuracy(row: str, epsilon: float, records: Path) -> float:
    """Return a cell of the table, in %."""
    scenarios = [private(epsilon, seed, **ROWS[row]) for seed in SEEDS]
    curves = run_cells(scenarios, records)
    return 100 * statistics.fmean(record["accuracy"] for one in scenarios for record in curves[one.key][-LAST:])


def main() -> None:
    """Measure the missing runs, and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.privacy", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("out/privacy"), help="the folder of the runs' records")
    records = parser.parse_args().out
    print("| run |", *("no noise |" if epsilon == math.inf else f"epsilon = {epsilon:g} |" for epsilon in EPSILONS))
    print("|---|" + "--:|" * len(EPSILONS))
    print(f"| {NOISE} |", *(f"{noise_for(epsilon, ROUNDS):.1f} |" for epsilon in EPSILONS))
    for row in ROWS:
        print(f"| {row} |", *(f"{accuracy(row, epsilon, records):.0f} |" for epsilon in EPSILONS), flush=True)


if __name__ == "__main__":
    main()

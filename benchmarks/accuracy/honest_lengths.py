"""`python -m benchmarks.accuracy.honest_lengths`: how much longer than the median the longest honest update is, in any round.

The length screen drops what is 100 times as long. Local training on the digits, 20 honest nodes, 30 rounds, 2 seeds.
"""

from __future__ import annotations

from itertools import product
from typing import Any

from flwr_robustcomp.simulations.runs.run import quiet_flower, run_scenario
from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["largest_ratio"]

_PARTITIONS: dict[str, dict[str, Any]] = {
    "IID": {"partition": "iid"},
    "Dirichlet 0.3": {"partition": "dirichlet", "alpha": 0.3},
    "Dirichlet 0.1": {"partition": "dirichlet", "alpha": 0.1},
}
_RECIPES: dict[str, dict[str, Any]] = {
    "l1-sign": {"compressor": "l1-sign"},
    "drive, error feedback": {"compressor": "drive", "error_feedback": True},
    "top-k 1 %, error feedback": {"compressor": {"name": "top-k", "ratio": 0.01}, "error_feedback": True},
}
_TRAINING = {"name": "classification", "hidden": 32, "training": "local", "batch_size": 16, "learning_rate": 0.5}


def largest_ratio(scenario: Scenario) -> float:
    """Return the largest ratio of the longest to the median honest norm in any round of a run."""
    with quiet_flower():
        records = run_scenario(scenario)
    norms = [record["norms"]["honest"] for record in records if record.get("norms")]
    return max(float(longest / median) for _, median, longest in norms if median > 0)


def main() -> None:
    """Print a line for each setting, and the largest of all."""
    largest = 0.0
    for partition, recipe, epochs in product(_PARTITIONS, _RECIPES, (1, 5)):
        problem = {**_TRAINING, **_PARTITIONS[partition], "epochs": epochs}
        strategy = {"name": "norm-threshold", "trim": 1}
        fields = {"nodes": 20, "rounds": 30, "problem": problem, "strategy": strategy, **_RECIPES[recipe]}
        ratio = max(largest_ratio(Scenario.parse({**fields, "seed": seed})) for seed in (0, 1))
        largest = max(largest, ratio)
        print(f"{partition}, {recipe}, {epochs} epochs: {ratio:.1f}", flush=True)
    print(f"the largest of all: {largest:.1f} times the median")


if __name__ == "__main__":
    main()

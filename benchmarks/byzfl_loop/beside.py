"""Print the table of examples/byzfl beside ByzFL's own runs of it. Runs that --out already has are skipped."""

from __future__ import annotations

import argparse
import functools
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev
from unittest import mock

from benchmarks.byzfl_loop.training import Case, train
from benchmarks.pretrained.apps import run_once
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem
from flwr_robustcomp.simulations.scenario.suite import Suite, SuiteCell

SUITE = Path(__file__).parents[2] / "examples" / "byzfl" / "byzfl.toml"

IN_BYZFL = {
    "CWMed": "Median",
    "CWTM": "TrMean",
    "MultiKrum": "MultiKrum",
    "NNM+CWTM": "NNM+TrMean",
    "ARC+NNM+RFA": "ARC+NNM+GeometricMedian",
    "ALIE": "ALittleIsEnough",
    "IPM": "InnerProductManipulation",
    "Gaussian": "Gaussian",
}
"""ByzFL's names for the suite's rules and attacks."""


def ours(scenario: Scenario) -> dict[str, float]:
    """Return a scenario's final accuracy in %. Only the last model is tested, which halves the time."""
    with quiet_flower(), mock.patch.object(Classification, "evaluate", return_value={"accuracy": 0.0}) as evaluate:
        run_scenario(scenario)
    return {"accuracy": round(100 * make_problem(scenario).evaluate(*evaluate.call_args.args)["accuracy"], 2)}


def theirs(cell: SuiteCell, data: Path) -> dict[str, float]:
    """Return the final accuracy in % of the same run in ByzFL's own loop."""
    group, scenario = cell.group, cell.scenario
    case = Case(1.0, group.byzantine, IN_BYZFL[group.strategy], IN_BYZFL[group.attack], scenario.seed, scenario.rounds)
    return {"accuracy": train(case, data)[-1]}


def _summary(accuracies: Sequence[float]) -> str:
    return f"{fmean(accuracies):.1f} ± {stdev(accuracies):.1f}"


def main() -> None:
    """Measure the missing runs and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.byzfl_loop.beside", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with MNIST's four IDX files")
    parser.add_argument("--out", type=Path, default=Path("out/beside-byzfl.jsonl"))
    options = parser.parse_args()
    sys.path.insert(0, str(SUITE.parent))  # for its protocol.py
    accuracies: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for cell in Suite.from_toml(SUITE, {"problem.data_dir": str(options.data)}).cells():
        loops = {"suite": functools.partial(ours, cell.scenario), "ByzFL": functools.partial(theirs, cell, options.data)}
        for loop, measure in loops.items():
            case = {"rule": cell.group.strategy, "attack": cell.group.attack, "seed": cell.scenario.seed, "loop": loop}
            accuracies[cell.group.strategy, cell.group.attack][loop].append(run_once(options.out, case, measure)["accuracy"])
    print("| rule | attack | the suite | ByzFL |\n|---|---|--:|--:|")
    for (rule, attack), by_loop in accuracies.items():
        print(f"| {rule} | {attack} | {' | '.join(map(_summary, by_loop.values()))} |")


if __name__ == "__main__":
    main()

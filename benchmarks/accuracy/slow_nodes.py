"""Asynchronous rounds against synchronous ones, where three of ten nodes take six times as long.

Each finished run is a line of a JSON file, so the command resumes. It ends by printing the means over the seeds.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast

from benchmarks.accuracy.federations import FEDERATIONS, SERVERS, UNTARGETED, attackers
from benchmarks.accuracy.quick_problem import QuickProblem
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.runs.quiet import quiet_flower
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem

SLOW, FACTOR = 3, 6
"""How many nodes are slow, and how many times as long they train."""

SMOOTHED = 5
"""Consecutive rounds over which accuracy is averaged, for the level and for the time to reach it."""

HONEST = {name: FEDERATIONS[name] for name in ("dirichlet-0.1", "dirichlet-0.5", "cnn-dirichlet-0.1", "cnn-dirichlet-0.5")}
HONEST["own-classes"] = FEDERATIONS["rare-classes"] | {"nodes": 10}
ATTACKED = {
    "dirichlet-0.1": ("reversed-short", "late-reversed-short", "hidden-ascent"),
    "dirichlet-0.5": ("little-is-enough",),
    "cnn-dirichlet-0.1": ("reversed-short", "hidden-ascent"),
    "cnn-dirichlet-0.5": ("little-is-enough",),
}
"""The attacks of `UNTARGETED` that each federation meets."""


class Cell(NamedTuple):
    """A combination that is run once per seed. The ``mode`` "feigning" is asynchronous, with attackers as slow as the slow."""

    federation: str
    mode: str
    attack: str = "none"


def cells() -> Iterator[Cell]:
    """Yield what is measured."""
    yield from (Cell(name, mode) for name in HONEST for mode in ("synchronous", "asynchronous"))
    modes = ("synchronous", "asynchronous", "feigning")
    yield from (Cell(name, mode, attack) for name in ATTACKED for attack in ATTACKED[name] for mode in modes)


def scenario_of(cell: Cell, seed: int, data: Path) -> Scenario:
    """Return the scenario of a run. An asynchronous one has twice as many rounds, and still ends much sooner."""
    fields = HONEST[cell.federation] | SERVERS["default"] | {"seed": seed}
    fields["problem"] = fields["problem"] | {"data_dir": str(data / fields["problem"]["data_dir"])}
    problem, nodes = make_problem(Scenario.parse(fields)), range(fields["nodes"])
    byzantine = attackers([problem.num_examples(node) for node in nodes], seed)
    honest = [node for node in generator(seed, "slow nodes").permutation(len(nodes)).tolist() if node not in byzantine]
    slow = range(SLOW) if cell.federation == "own-classes" else honest[:SLOW]
    seconds = [float(FACTOR if node in slow else 1) for node in nodes]
    if cell.mode != "synchronous":
        fields |= {"asynchronous": True, "rounds": 2 * fields["rounds"]}
    if cell.attack != "none":
        attack = {"partitions": byzantine, "claimed_examples": 1_000_000, **UNTARGETED[cell.attack]}
        attack |= {"start": fields["rounds"] // 2 + 1} if "start" in attack else {}
        fields |= {"byzantine": len(byzantine), "attack": attack}
        for node in byzantine:
            seconds[node] = float(FACTOR if cell.mode == "feigning" else 0)
    return Scenario.parse(fields | {"node_seconds": seconds})


def measure(scenario: Scenario) -> dict[str, Any]:
    """Run a scenario; return its curve, or under attack the curve's end, and how often slow honest nodes were dropped."""
    problem = cast("QuickProblem", make_problem(scenario))
    problem.models = []
    problem.with_torch = scenario.byzantine_partitions
    with quiet_flower():
        records = run_scenario(scenario)[1:]
    slow = {node for node in range(scenario.nodes) if scenario.seconds_of(node, 0) > 1} - scenario.byzantine_partitions
    tested = records[-SMOOTHED:] if scenario.byzantine else records
    return {
        "slow_dropped": round(100 * sum(len(slow.intersection(r["trimmed"])) for r in records) / SLOW / len(records), 1),
        "seconds": [record["virtual_seconds"] for record in tested],
        "accuracy": [round(problem.accuracy(record["round"]), 2) for record in tested],
    }


def mean_curve(runs: list[dict[str, Any]]) -> list[list[float]]:
    """Return each round's time and accuracy, as means over the seeds."""
    return [[*map(statistics.fmean, zip(*(run[key] for run in runs), strict=True))] for key in ("seconds", "accuracy")]


def smoothed(runs: list[dict[str, Any]]) -> list[tuple[float, float]]:
    """Return each round's time, and the mean accuracy of the `SMOOTHED` rounds up to it."""
    seconds, accuracy = mean_curve(runs)
    return [(seconds[i - 1], statistics.fmean(accuracy[i - SMOOTHED : i])) for i in range(SMOOTHED, len(seconds) + 1)]


def read_results(path: Path) -> dict[Cell, dict[int, dict[str, Any]]]:
    """Return the finished runs by cell and seed."""
    results: dict[Cell, dict[int, dict[str, Any]]] = defaultdict(dict)
    for run in map(json.loads, path.read_text(encoding="utf-8").splitlines() if path.exists() else ()):
        results[Cell(*(run[field] for field in Cell._fields))][run["seed"]] = run
    return results


def main() -> None:
    """Run what the results file lacks, and print every cell."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/")
    parser.add_argument("--out", type=Path, default=Path("out/slow-nodes.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[5, 6, 7], help="tune on 0 to 4 only")
    parser.add_argument("--only", default="", help="a regular expression for FEDERATION/MODE/ATTACK")
    args = parser.parse_args()
    args.out.parent.mkdir(parents=True, exist_ok=True)
    results, level = read_results(args.out), 0.0
    print("cell | final accuracy | seconds | seconds to the synchronous level less one point | slow updates dropped, %")
    for cell in (cell for cell in cells() if re.search(args.only, "/".join(cell))):
        for seed in (seed for seed in args.seeds if seed not in results[cell]):
            results[cell][seed] = run = {**cell._asdict(), "seed": seed, **measure(scenario_of(cell, seed, args.data))}
            with args.out.open("a", encoding="utf-8") as file:
                print(json.dumps(run, separators=(",", ":")), file=file)
        curve = smoothed(runs := [results[cell][seed] for seed in args.seeds])
        level = curve[-1][1] - 1 if cell.mode == "synchronous" else level
        reached = next((f"{seconds:.0f}" for seconds, accuracy in curve if accuracy >= level and cell.attack == "none"), "-")
        dropped = statistics.fmean(run["slow_dropped"] for run in runs)
        print("/".join(cell), f"{curve[-1][1]:.1f} | {curve[-1][0]:.0f} | {reached} | {dropped:.1f}", sep=" | ", flush=True)


if __name__ == "__main__":
    main()

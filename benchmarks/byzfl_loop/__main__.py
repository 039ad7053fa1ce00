"""Print the worst-case accuracy of the default and of ByzFL's best rule. Runs that --out already has are skipped."""

from __future__ import annotations

import argparse
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import torch

from benchmarks.byzfl_loop.training import DEFAULT, HONEST, Case, train
from benchmarks.pretrained.apps import run_once

SIMILARITIES = (1.0, 0.33, 0.0)
RULES = (
    "Clipping+NNM+TrMean",  # this and the next are those of ByzFL's default benchmark
    "Clipping+NNM+GeometricMedian",
    "ARC+NNM+TrMean",
    "ARC+NNM+GeometricMedian",
    "CAF",
    "MultiKrum",
    "TrMean",
    "Average",
)
ATTACKS = (
    "InnerProductManipulation",
    "ALittleIsEnough",
    "SignFlipping",
    "Gaussian",
    "Optimal_InnerProductManipulation",
    "Optimal_ALittleIsEnough",
    "LabelFlipping",
    "Mimic",
)
"""All of ByzFL's attacks but Inf, which any server can screen out. Their order affects only the time."""


class WorstCase(NamedTuple):
    """A rule's lowest accuracy, and the attack that leaves it."""

    accuracy: float
    rule: str
    attack: str


def best_rule(rules: Sequence[str], accuracy: Callable[[str, str], float]) -> WorstCase:
    """Return the highest worst case among the rules. Only the leader meets its next attack, since worst cases can only fall."""
    worst = {rule: WorstCase(math.inf, rule, "") for rule in rules}
    waiting = {rule: list(ATTACKS) for rule in rules}
    while True:
        leader = max(worst.values())
        if not waiting[leader.rule]:
            return leader
        attack = waiting[leader.rule].pop(0)
        worst[leader.rule] = min(leader, WorstCase(accuracy(leader.rule, attack), leader.rule, attack))


def _final_accuracy(case: Case, options: argparse.Namespace) -> float:
    run = run_once(options.out, case._asdict(), lambda: {"accuracy": train(case, options.data)})
    return float(run["accuracy"][-1])


def _row(options: argparse.Namespace, cell: tuple[float, int]) -> str:
    torch.set_num_threads(1)
    similarity, attackers = cell

    def accuracy(rule: str, attack: str) -> float:
        cases = [Case(similarity, attackers, rule, attack, seed, options.steps) for seed in options.seeds]
        return fmean(_final_accuracy(case, options) for case in cases)

    ours = best_rule([DEFAULT], accuracy)
    theirs = best_rule(RULES, accuracy)
    honest = " / ".join(f"{accuracy(rule, 'NoAttack'):.1f}" for rule in ("Average", DEFAULT, theirs.rule))
    attacked = f"{ours.accuracy:.1f} | {theirs.accuracy:.1f} | {theirs.rule}"
    return f"| {similarity:g} | {attackers} of {HONEST + attackers} | {attacked} | {honest} |"


def main() -> None:
    """Measure the missing runs and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.byzfl_loop", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with MNIST's four IDX files")
    parser.add_argument("--out", type=Path, default=Path("out/byzfl.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[6], help="tune on 0 to 5 only")
    parser.add_argument("--steps", type=int, default=800, help="as in ByzFL's own benchmark")
    parser.add_argument("--attackers", type=int, nargs="+", default=[2], help=f"beside {HONEST} honest clients")
    parser.add_argument("--jobs", type=int, default=2, help="cells that run at a time")
    options = parser.parse_args()
    print("| similarity | attackers | default | best rule | its name | no attack: mean / default / best rule |")
    print("|--:|--:|--:|--:|---|--:|", flush=True)
    with ProcessPoolExecutor(options.jobs) as pool:
        for row in pool.map(functools.partial(_row, options), itertools.product(SIMILARITIES, options.attackers)):
            print(row, flush=True)


if __name__ == "__main__":
    main()

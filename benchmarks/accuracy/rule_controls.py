"""Leaves out, one at a time, the rules that tell a harmful update from an unusual site.

Finished runs are skipped.
"""

from __future__ import annotations

import argparse
import contextlib
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from benchmarks.accuracy import federations
from benchmarks.accuracy.tradeoffs import real_accuracy, site_accuracy
from benchmarks.pretrained.apps import run_once
from flwr_robustcomp.defence.stages import comparison
from flwr_robustcomp.filters.similarity import Cosines
from flwr_robustcomp.simulations.scenario import Scenario, setup
from flwr_robustcomp.stages import Leniency, Reputation, Response


@contextlib.contextmanager
def _scenario(federation: str, attack: str, data: Path, seed: int) -> Iterator[Scenario]:
    setup._setup.cache_clear()  # a repeated scenario would get the problem and attackers of its last run
    with tempfile.TemporaryDirectory() as prepared:
        federations.prepare(data, Path(prepared))
        yield federations.scenario_of(federations.Cell(federation, "default", attack), seed, Path(prepared))


def _federation(federation: str, attack: str, data: Path, seed: int) -> float:
    with _scenario(federation, attack, data, seed) as scenario:
        return float(str(federations.measure(scenario)[federations.MEASURES.index("end")]))


def _strike(round_: int, data: Path, seed: int) -> float:
    """Return the accuracy after the first round in which one of five equal nodes reverses its update."""
    with _scenario("equal", "reversed", data, seed) as scenario:
        fields = scenario.model_dump(exclude_unset=True) | {"nodes": 5, "byzantine": 1, "rounds": round_}
        fields["attack"] |= {"start": round_, "partitions": [0]}
        problem, _ = federations.run_quickly(Scenario.parse(fields))
    return round(problem.accuracy(round_), 2)


def _few_devices(data: Path, seed: int) -> float:
    """Return the accuracy where nearly every reply is a node's first, and a fifth of the nodes reverse their updates."""
    with _scenario("equal", "reversed", data, seed) as scenario:
        fields = scenario.model_dump(exclude_unset=True) | {"nodes": 200, "sampled": 5, "byzantine": 40, "rounds": 20}
        fields["problem"] |= {"samples": 40_000}
        fields["attack"] |= {"partitions": [*range(40)]}
        return float(str(federations.measure(Scenario.parse(fields))[federations.MEASURES.index("end")]))


CELLS: dict[str, Callable[[Path, int], float]] = {
    "a reversal at Dirichlet 0.1": partial(_federation, "dirichlet-0.1", "reversed"),
    "wrong labels at Dirichlet 0.1": partial(_federation, "dirichlet-0.1", "label-flipping"),
    "a reversal among 5 of 200 devices": _few_devices,
    "a strike in round 4": partial(_strike, 4),
    "a new site of the digits": partial(real_accuracy, "digits", "trained"),
    "labels of the digits that go wrong": partial(real_accuracy, "digits", "late-shifted-labels"),
    "a pale site of 3": partial(site_accuracy, "pale-3", -1),
    "a shifted site of 4": partial(site_accuracy, "shifted-4-adam", -1),
    "7 sites, one with shifted labels": partial(site_accuracy, "shifted-labels-7", 0),
}
"""The accuracies in percent, as functions of the data folder and the seed."""


class Rule(NamedTuple):
    """An attribute of a class or module, what takes its place without the rule, and the cell that the rule is for."""

    owner: Any
    attribute: str
    replacement: Any
    cell: str


def _nobody(*arguments: Any) -> Any:
    """Return a mask that marks no row of the `Cosines` among the arguments."""
    cosines = next(argument for argument in arguments if isinstance(argument, Cosines))
    return np.zeros(len(cosines.values), bool)


def _without_typical(state: Any, survivors: Any, witnesses: Any, cosines: Cosines) -> Any:
    return state._replace(known=state.known.union(witnesses.nodes))


RULES = {
    "response": Rule(Response, "_without_debtors", lambda stage, survivors, *_: survivors, "a reversal at Dirichlet 0.1"),
    "excuse": Rule(Cosines, "oppose_mildly", _nobody, "a new site of the digits"),
    "mildness": Rule(
        Cosines, "oppose_mildly", lambda cosines, agreement: cosines.support < 0, "7 sites, one with shifted labels"
    ),
    "typical": Rule(comparison, "_with_new_nodes", _without_typical, "labels of the digits that go wrong"),
    "reference": Rule(Reputation, "_reference", lambda stage, standings, trim, _: np.sort(standings)[trim], "a pale site of 3"),
    "leeway": Rule(Cosines, "conformity", property(lambda cosines: np.ones_like(cosines.support)), "a shifted site of 4"),
    "label-skew": Rule(Leniency, "_has_label_skew", lambda stage, directions: False, "wrong labels at Dirichlet 0.1"),
    "newcomer": Rule(Reputation, "_outvoted", _nobody, "a reversal among 5 of 200 devices"),
    "open-opposition": Rule(Reputation, "_open_opposition", _nobody, "a strike in round 4"),
}


def _accuracies(options: argparse.Namespace, cell: str, without: str) -> list[float]:
    """Return a cell's accuracy on each seed, ``without`` the rule of that name, or with all rules if the name is empty."""

    def measure(seed: int) -> dict[str, float]:
        with contextlib.ExitStack() as stack:
            if without:
                rule = RULES[without]
                stack.enter_context(mock.patch.object(rule.owner, rule.attribute, rule.replacement))
            return {"accuracy": CELLS[cell](options.data, seed)}

    case = {"cell": cell, "without": without}
    return [run_once(options.out, case | {"seed": seed}, partial(measure, seed))["accuracy"] for seed in options.seeds]


def main() -> None:
    """Measure the missing runs, and print the accuracy with and without each rule."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.rule_controls", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/, heart/, shakespeare/, digits/ and mnist/")
    parser.add_argument("--out", type=Path, default=Path("out/rule-controls.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[8, 9, 10], help="choose cells on 0 to 4 only")
    parser.add_argument("--rules", nargs="+", choices=RULES, default=[*RULES])
    parser.add_argument("--cell", choices=CELLS, help="in the place of each rule's own")
    options = parser.parse_args()
    print("rule", "cell", "with", "without", "gain by seed", sep=" | ")
    for name in options.rules:
        cell = options.cell or RULES[name].cell
        with_rule = _accuracies(options, cell, "")
        without_rule = _accuracies(options, cell, name)
        gains = np.subtract(with_rule, without_rule).round(1).tolist()
        print(name, cell, f"{fmean(with_rule):.1f}", f"{fmean(without_rule):.1f}", gains, sep=" | ", flush=True)


if __name__ == "__main__":
    main()

"""The benchmark in ByzFL's own loop finds the best rule, and its optimised attacks leave the defence's state alone."""

import subprocess
import sys

import numpy as np
import pytest

from benchmarks.byzfl_loop import beside
from benchmarks.byzfl_loop.__main__ import ATTACKS, RULES, best_rule
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.simulations.kit import ROOT

COUNT_CALLS = """
import sys
from benchmarks.byzfl_loop import training

class Counting(training.Aggregator):
    def _advance(self, *args):
        print(self._rounds)
        return super()._advance(*args)

training.Aggregator = Counting
training.train(training.Case(0.33, 2, "default", "Optimal_ALittleIsEnough", seed=0, steps=2), sys.argv[1])
"""


@pytest.mark.parametrize("seed", range(10))
def test_skipped_attacks_cannot_change_the_best_rule(seed):
    table = np.random.default_rng(seed).random((len(RULES), len(ATTACKS)))
    best = best_rule(RULES, lambda rule, attack: table[RULES.index(rule), ATTACKS.index(attack)])
    row = table.min(axis=1).argmax()
    assert best == (table[row].min(), RULES[row], ATTACKS[table[row].argmin()])


def save_digits(folder):
    images = np.random.default_rng(0).integers(256, size=(200, 28, 28), dtype=np.uint8)
    labels = np.arange(200) % 10
    np.savez(folder / "digits.npz", x_train=images, y_train=labels, x_test=images, y_test=labels)


@pytest.mark.slow
def test_the_example_suite_has_byzfls_names_and_gives_the_accuracy_of_its_last_round(tmp_path, monkeypatch):
    save_digits(tmp_path)
    monkeypatch.syspath_prepend(beside.SUITE.parent)
    cells = Suite.from_toml(beside.SUITE, {"problem.data_dir": str(tmp_path), "rounds": 2}).cells()
    assert {name for cell in cells for name in (cell.group.strategy, cell.group.attack)} == beside.IN_BYZFL.keys()
    scenario = cells[-1].scenario
    assert beside.ours(scenario)["accuracy"] == pytest.approx(100 * run_scenario(scenario)[-1]["accuracy"], abs=0.01)


@pytest.mark.processes
def test_an_optimised_attack_tries_the_servers_own_state_and_does_not_advance_it(tmp_path):
    save_digits(tmp_path)
    printed = subprocess.check_output([sys.executable, "-c", COUNT_CALLS, tmp_path], cwd=ROOT, text=True)
    assert printed.split() == [str(step) for step in range(2) for _ in range(20 + 1)]

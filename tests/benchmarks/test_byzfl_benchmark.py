"""The benchmark in ByzFL's own loop finds the best rule, and its optimised attacks leave the defence's state alone."""

import subprocess
import sys

import numpy as np
import pytest

from benchmarks.byzfl_loop.__main__ import ATTACKS, RULES, best_rule
from tests.simulations.kit import ROOT

COUNT_CALLS = """
import sys
from benchmarks.byzfl_loop import training

class Counting(training.Aggregator):
    def _advance(self, *args):
        print(self._rounds)
        return super()._advance(*args)

training.Aggregator = Counting
training.train(training.Case(0.33, 2, "default", "Optimal_ALittleIsEnough", seed=0, steps=3), sys.argv[1])
"""


@pytest.mark.parametrize("seed", range(10))
def test_skipped_attacks_cannot_change_the_best_rule(seed):
    table = np.random.default_rng(seed).random((len(RULES), len(ATTACKS)))
    best = best_rule(RULES, lambda rule, attack: table[RULES.index(rule), ATTACKS.index(attack)])
    row = table.min(axis=1).argmax()
    assert best == (table[row].min(), RULES[row], ATTACKS[table[row].argmin()])


@pytest.mark.processes
def test_an_optimised_attack_tries_the_servers_own_state_and_does_not_advance_it(tmp_path):
    images = np.random.default_rng(0).integers(256, size=(200, 28, 28), dtype=np.uint8)
    labels = np.arange(200) % 10
    np.savez(tmp_path / "digits.npz", x_train=images, y_train=labels, x_test=images, y_test=labels)
    printed = subprocess.check_output([sys.executable, "-c", COUNT_CALLS, tmp_path], cwd=ROOT, text=True)
    assert printed.split() == [str(step) for step in range(3) for _ in range(20 + 1)]

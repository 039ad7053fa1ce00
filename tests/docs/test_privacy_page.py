"""The accuracy table of benchmarks/accuracy.md agrees with the accountant and with a fresh measurement."""

import statistics

import pytest

from benchmarks.accuracy.privacy import EPSILONS, LAST, NOISE, ROUNDS, ROWS, SEEDS, private
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.theory import noise_for
from tests.docs.blocks import ROOT


def published(name):
    page = (ROOT / "benchmarks/accuracy.md").read_text(encoding="utf-8")
    (cells,) = (line.strip("| ").split(" | ")[1:] for line in page.splitlines() if line.startswith(f"| {name} |"))
    return dict(zip(EPSILONS, map(float, cells), strict=True))


def test_the_noise_is_the_accountants():
    assert published(NOISE) == {epsilon: round(noise_for(epsilon, ROUNDS), 1) for epsilon in EPSILONS}


def test_the_page_has_every_row():
    assert all(published(row) for row in ROWS)


@pytest.mark.slow
def test_the_cell_with_noise_compression_and_attack_reproduces():
    row = "20 % attackers, default defence"
    figure = published(row)[32.0]
    accuracies = []
    for seed in SEEDS:
        records = run_scenario(private(32.0, seed, **ROWS[row]))
        accuracies.append(100 * statistics.mean(record["accuracy"] for record in records[-LAST:]))
        if min(accuracies) <= figure <= max(accuracies):  # more seeds would only widen the range
            break
    assert min(accuracies) <= figure <= max(accuracies)  # another processor is like another seed

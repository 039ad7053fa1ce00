"""The benchmark of local noise: its rows are valid runs, and the defence holds under noise and compression."""

import statistics

import pytest

from benchmarks.accuracy import privacy
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.theory import noise_for
from tests.docs.blocks import ROOT


@pytest.mark.parametrize("row", privacy.ROWS)
def test_a_row_has_the_attackers_that_it_names(row):
    scenario = privacy.private(32.0, 0, **privacy.ROWS[row])
    assert scenario.byzantine == (0 if row.startswith("no attackers") else privacy.NODES // 5)


def published(row):
    page = (ROOT / "benchmarks/accuracy.md").read_text(encoding="utf-8")
    (cells,) = (line.strip("| ").split(" | ")[1:] for line in page.splitlines() if line.startswith(f"| {row} |"))
    return dict(zip(privacy.EPSILONS, map(float, cells), strict=True))


def test_the_published_noise_is_the_accountants():
    assert published(privacy.NOISE) == {epsilon: round(noise_for(epsilon, privacy.ROUNDS), 1) for epsilon in privacy.EPSILONS}


@pytest.mark.slow
def test_the_cell_with_noise_compression_and_attack_reproduces():
    row = "20 % attackers, default defence"
    figure = published(row)[32.0]
    accuracies = []
    for seed in privacy.SEEDS:
        records = run_scenario(privacy.private(32.0, seed, **privacy.ROWS[row]))
        accuracies.append(100 * statistics.mean(record["accuracy"] for record in records[-privacy.LAST :]))
        if min(accuracies) <= figure <= max(accuracies):  # more seeds would only widen the range
            break
    assert min(accuracies) <= figure <= max(accuracies)  # another processor is like another seed

"""Bold marks the results that a reader of the table would call the best."""

import math

import pytest

from flwr_robustcomp.simulations.report.estimate import Estimate, aligned, best_of


@pytest.mark.parametrize(
    ("means", "backdoored", "best"),
    [
        ([0.852, 0.849], (), {0}),
        ([0.8521, 0.8519, 0.7], (), {0, 1}),
        ([0.9, 0.9, 0.5], (0,), {1}),
        ([math.nan, 0.1], (), {1}),
        ([math.nan, math.inf], (), set()),
        ([0.9], (), set()),
    ],
)
def test_the_best_are_those_that_show_the_top_mean(means, backdoored, best):
    finals = {row: Estimate("accuracy", (mean,) * (row + 1), "†" * (row % 2)) for row, mean in enumerate(means)}
    texts = dict(zip(finals, aligned([*finals.values()], with_spread=True), strict=True))
    assert best_of(finals, texts, contest=lambda _: 0, rank=lambda row: (row in backdoored, -means[row])) == best

"""In small, what benchmarks/accuracy/dimension.py shows of the dimension."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from benchmarks.accuracy.dimension import ATTACKS, COMPRESSORS, FILTERS, SAMPLES, SkewedMean, floor_of, lower_bound
from flwr_robustcomp.simulations.problems import Problem
from flwr_robustcomp.simulations.problems.base import true_labels


def test_the_points_have_mean_zero_variance_one_and_a_tail() -> None:
    problem, nodes = SkewedMean(2000, 0, dimension=20), range(2000)
    assert isinstance(problem, Problem)
    means = -np.stack([problem.gradient(node, problem.initial(), true_labels)["w"].numpy() for node in nodes])
    assert means.mean() == pytest.approx(0, abs=0.02)
    assert means.var() == pytest.approx(1 / SAMPLES, rel=0.05)
    assert np.median(means) < -0.05
    assert problem.evaluate({"w": torch.full((20,), 2.0)}) == {"square": 80.0}


@pytest.mark.slow
def test_only_the_spectral_filter_stays_near_the_lower_bound() -> None:
    d = 200
    floors = {name: floor_of(name, "no compression", ATTACKS[name][-1], d, 0, rounds=6) for name in FILTERS}
    assert floors["spectral"] < 2 * lower_bound(d) < floors["by norm"] / 3
    biased, unbiased = (floor_of("spectral", list(COMPRESSORS)[place], "under-eigenvalue", d, 0, rounds=6) for place in (1, 3))
    assert unbiased < 2 * lower_bound(d) < biased

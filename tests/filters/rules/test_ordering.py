import itertools

import numpy as np
import pytest
import torch

from flwr_robustcomp import Identity
from flwr_robustcomp.filters.rules.trimmed_mean import TrimmedMean, sorted_columns, trimmed_columns


@pytest.mark.parametrize("k", range(1, 13))
def test_every_column_of_zeros_and_ones_is_sorted(k):
    columns = np.array(list(itertools.product([0.0, 1.0], repeat=k))).T  # a network that sorts these sorts anything
    np.testing.assert_array_equal(sorted_columns(columns), np.sort(columns, axis=0))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_columns_are_sorted_as_numpy_does_and_the_input_stays(dtype):
    rng = np.random.default_rng(0)
    for k in range(1, 36):
        values = rng.choice([np.nan, np.inf, -np.inf, 0.0, *rng.normal(size=20)], (k, 500)).astype(dtype)
        before = values.copy()
        np.testing.assert_array_equal(sorted_columns(values), np.sort(before, axis=0))
        np.testing.assert_array_equal(values, before)


@pytest.mark.parametrize("k", range(3, 35))
def test_a_selection_has_the_middle_values_with_their_extremes_in_place(k):
    values = np.random.default_rng(k).choice([np.nan, np.inf, *range(k)], (k, 2000))
    for cut in range(1, (k + 1) // 2):
        middle, wanted = (rows[cut:-cut] for rows in (sorted_columns(values, cut), np.sort(values, axis=0)))
        np.testing.assert_array_equal(np.sort(middle, axis=0), wanted)
        np.testing.assert_array_equal(middle[[0, -1]], wanted[[0, -1]])


def test_the_mass_counts_values_that_tie_at_the_boundary_as_kept():
    means, mass = trimmed_columns(np.array([[1.0, -7.0], [1.0, 2.0], [4.0, 3.0]]), 1)
    assert means.tolist() == [1.0, 2.0]
    assert (mass.total.tolist(), mass.survived.tolist()) == ([8.0, 3.0, 7.0], [1.0, 3.0, 0.0])


def test_a_trimmed_mean_of_many_columns_is_that_of_each():
    values = np.random.default_rng(0).normal(size=(7, 40_001)).astype(np.float32)
    out, compressor = torch.zeros(values.shape[1]), Identity()
    TrimmedMean().combine(out, compressor, [compressor.compress(row) for row in torch.from_numpy(values)], np.eye(7), trim=2)
    np.testing.assert_allclose(out.numpy(), np.sort(values, axis=0)[2:5].mean(axis=0), atol=1e-6)

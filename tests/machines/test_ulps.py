"""The mode that moves last bits. These tests run with it and without: `make test-ulps` shows that it perturbs."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from flwr_robustcomp.compressors.eden import cells_of
from flwr_robustcomp.filters import Vectors
from tests.machines.ulps import SEED, ULPS, moved

X = np.random.default_rng(0).standard_normal((12, 30))
GRAM = np.matmul(X, X.T)  # the mode leaves this spelling alone

ROUTES = {
    "a test's product": (lambda: X @ X.T, lambda: GRAM),
    "the package's product": (lambda: Vectors.of_rows(X).gram, lambda: GRAM),
    "torch's product": (
        lambda: torch.zeros(12, 12).double().addmm_(torch.tensor(X), torch.tensor(X).T),
        lambda: torch.addmm(torch.zeros(12, 12).double(), torch.tensor(X), torch.tensor(X).T),
    ),
    "numpy's norm": (lambda: np.linalg.norm(X, axis=1), lambda: np.sqrt((X * X).sum(axis=1))),
    "torch's norm": (lambda: torch.tensor(X).norm(dim=1), lambda: torch.ops.aten.linalg_vector_norm(torch.tensor(X), 2, [1])),
    "numpy's eigh": (lambda: np.linalg.eigh(GRAM).eigenvalues, lambda: np.linalg._linalg.eigh(GRAM).eigenvalues),
    "torch's svd": (lambda: torch.linalg.svd(torch.tensor(X)).S, lambda: torch.ops.aten.linalg_svd(torch.tensor(X))[1]),
}


@pytest.mark.parametrize("name", ROUTES)
def test_last_bits_move_in_the_mode_and_only_there(name: str) -> None:
    routed, plain = ROUTES[name]
    assert np.array_equal(routed(), plain()) == (SEED is None)
    assert np.array_equal(routed(), routed())
    np.testing.assert_allclose(routed(), plain(), rtol=1e-13)


def test_what_every_processor_computes_alike_stays() -> None:
    whole = np.round(100 * X)
    assert np.array_equal(whole @ whole.T, whole.astype(int) @ whole.astype(int).T)
    counts, cells = np.arange(12 * 256).reshape(12, 256) % 17, cells_of(8)
    assert np.array_equal(cells.squares(counts), np.matmul(counts, np.square(cells.levels)))
    assert np.array_equal(np.eye(12) @ X, X)
    assert np.array_equal(np.linalg.norm(X[:, :1], axis=1), np.abs(X[:, 0]))
    assert np.array_equal(np.linalg.norm(X, np.inf, axis=1), np.abs(X).max(axis=1))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_entries_move_by_a_few_ulps_that_the_seed_decides(dtype: type[np.floating]) -> None:
    gram = GRAM.astype(dtype)
    other = moved(gram, 1)
    assert np.abs((other - gram) / np.spacing(gram)).max() == ULPS
    assert np.array_equal(other, other.T)
    assert np.array_equal(moved(-4 * gram, 1), -4 * other)
    assert not np.array_equal(moved(gram, 2), other)
    ends = np.array([0, np.inf, np.nan, np.finfo(dtype).max, np.finfo(dtype).smallest_subnormal] * 4, dtype)
    assert moved(ends, 1).tobytes() == ends.tobytes()

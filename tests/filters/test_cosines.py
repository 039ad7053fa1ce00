"""Neither praise nor blame takes an update's support beyond what honest witnesses say."""

import numpy as np
import pytest

from flwr_robustcomp.filters.cosines import Cosines
from tests.support.effort import effort


@pytest.mark.parametrize("seed", range(effort(30, 1000)))
def test_attackers_can_neither_praise_each_other_nor_blame_an_honest_node(seed):
    rng = np.random.default_rng(seed)
    m = int(rng.integers(3, 20))
    trim = int(rng.integers(1, (m + 1) // 2))
    values = rng.uniform(-0.01, 0.01, (m, m))
    values[:trim, :trim] = 1
    values[trim:, :trim] = -1
    support = Cosines(values, np.eye(m, dtype=bool), trim, 1000).support
    assert (support[:trim] <= values[:trim, trim:].max(axis=1) + 1e-5).all()
    assert (support[trim:] >= values[trim:, trim:].min(axis=1) - 1e-5).all()


@pytest.mark.parametrize("returning", range(8))
def test_attackers_who_repeat_themselves_cannot_lower_the_change(returning):
    values = np.full((7, 7), 0.5)
    values[:2, :2] = 1
    assert Cosines(values, np.diag(np.arange(7) < returning), 2, 1000).change() >= 0.5

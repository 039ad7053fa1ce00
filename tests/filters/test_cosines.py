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


def cosines_of(vectors, trim):
    units = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
    return Cosines(np.clip(units @ units.T, -1, 1), np.eye(len(units), dtype=bool), trim, units.shape[1])


@pytest.mark.parametrize("m", range(3, 13))
def test_a_minority_keeps_the_agreement_within_the_honest_cosines(m):
    rng = np.random.default_rng(m)
    for _ in range(100):
        trim = int(rng.integers(1, (m + 1) // 2))
        vectors = rng.uniform(0, 2) + rng.standard_normal((m, 40))
        honest = cosines_of(vectors[trim:], 1).pairs
        vectors[:trim] = rng.choice([-1, 1, 1]) * rng.dirichlet([rng.lognormal(0, 2)] * (m - trim), trim) @ vectors[trim:]
        agreement = cosines_of(vectors, trim).agreement()
        assert agreement <= honest.max() + 1e-9
        assert m < 2 * trim + 2 or agreement >= honest.min() - 1e-9


@pytest.mark.parametrize(("m", "trim"), [(7, 2), (10, 4), (14, 4)])
def test_attackers_in_most_pairs_do_not_set_the_spread(m, trim):
    rng = np.random.default_rng(m)
    vectors = 2 + rng.standard_normal((m, 2000))
    vectors[:trim] -= np.linspace(2, 4, trim)[:, None]
    assert cosines_of(vectors, trim).spread() < 0.05

"""A sample of a parameter product loses no value and no pair."""

from itertools import combinations, product

import pytest

from tests.support.effort import covering


@pytest.mark.parametrize(("strength", "most"), [(1, 7), (2, 26)])
def test_a_small_sample_covers_the_product(strength, most):
    rows = list(product(range(7), range(3), range(2), range(2)))
    sample = [rows[i] for i in covering(rows, strength, seed="any")]
    assert len(sample) <= most
    for columns in combinations(range(4), strength):
        assert {tuple(row[c] for c in columns) for row in sample} == {tuple(row[c] for c in columns) for row in rows}

"""A sample of a parameter product loses no value and no pair."""

from itertools import combinations, product

import pytest

from tests.support.effort import covering, thinned


@pytest.mark.parametrize(("strength", "most"), [(1, 7), (2, 26)])
def test_a_small_sample_covers_the_product(strength, most):
    rows = list(product(range(7), range(3), range(2), range(2)))
    sample = [rows[i] for i in covering(rows, strength, seed="any")]
    assert len(sample) <= most
    for columns in combinations(range(4), strength):
        assert {tuple(row[c] for c in columns) for row in sample} == {tuple(row[c] for c in columns) for row in rows}


def test_a_thinned_list_keeps_its_share_and_the_cases_that_always_run():
    names = [f"test_default[{case}]" for case in (*range(10), "default")]
    chosen = thinned(names, 3, always="default")
    assert len(chosen) == 5 and "test_default[default]" in chosen
    assert chosen == thinned(names[::-1], 3, always="default")


def test_a_case_that_is_asked_for_alone_runs():
    assert thinned(["test_it[7]"], 3) == {"test_it[7]"}

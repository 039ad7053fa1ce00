"""A sample of a parameter product loses no value and no pair."""

from itertools import combinations, product
from pathlib import Path

import pytest

from tests.support.effort import covering, left_out, quick, thinned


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


class SlowCase:
    originalname, parent = "test_it", None

    def __init__(self, folder, number):
        self.path, self.name = Path(folder, "test_it.py"), f"test_it[{number}]"

    def iter_markers(self):
        return [pytest.mark.slow.mark]

    def get_closest_marker(self, name, default=None):
        return pytest.mark.slow.mark if name == "slow" else default


@pytest.mark.one_in(1)
@pytest.mark.parametrize(("folder", "cases", "run"), [("cli", 1, 1), ("cli", 9, 3), ("releases", 9, 9), ("flower", 9, 9)])
def test_slow_tests_are_sampled_but_no_promise_of_a_release(folder, cases, run):
    items = [SlowCase(folder, number) for number in range(cases)]
    assert cases - len(left_out(items, sparse=False)) == run
    assert not quick(items)

"""How much runs: a covering sample of each search, or all of it in `make test-exhaustive`.

`make test` takes the quick part of the sample, and `make test-rest` the remainder.
"""

from __future__ import annotations

import hashlib
import os
import random
import re
from collections import defaultdict
from itertools import combinations

import pytest

EXHAUSTIVE = os.environ.get("EXHAUSTIVE") == "1"

SPARSE = os.environ.get("SPARSE") == "1"
"""Whether tests without a mark are thinned too, as in CI's second run, on the oldest Flower. Every test keeps a case."""

ABOUT_FLOWER = {"flower", "old_api"}
"""Folders whose cases go through different parts of Flower. A sparse run does not thin them further."""

MARKERS = (
    "each_value: of stacked parametrize marks, run enough cases to use every value",
    "pairwise: of stacked parametrize marks, run enough cases to use every pair of values",
    "one_in(n, always=None): run one case in n, and every case whose id matches the pattern `always`",
    "exhaustive: run only in `make test-exhaustive`",
    "slow: run in `make test-rest`, one case in three unless it is about Flower or a release",
)


def effort(quick, exhaustive):
    """Return the number of examples, or the cases, for this kind of run."""
    return exhaustive if EXHAUSTIVE else quick


def covering(rows, strength, seed):
    """Return the indices of few rows that together hold every combination of ``strength`` columns' values."""
    order = random.Random(seed).sample(range(len(rows)), len(rows))
    uncovered = {i: set(combinations(enumerate(rows[i]), strength)) for i in order}
    chosen = set()
    while uncovered:
        best = max(uncovered, key=lambda i: len(uncovered[i]))
        chosen.add(best)
        uncovered = {i: rest for i, tuples in uncovered.items() if (rest := tuples - uncovered[best])}
    return chosen


def thinned(names, n, always=None):
    """Return one in n of a test's cases, rounded up, and those whose id matches ``always``; each test takes another sample."""
    matching = {name for name in names if always and re.search(always, name.partition("[")[2])}
    others = sorted(set(names) - matching, key=lambda name: hashlib.sha256(name.encode()).digest())
    return matching.union(others[: -(-len(others) // n)])


def quick(items):
    """Return the quick part of a sample: a third of the cases of each unmarked list, and nothing slow.

    The run on the oldest Flower also takes the slow tests that are about Flower.
    """
    slow = {item for item in items if item.get_closest_marker("slow") and not (SPARSE and _within(item, ABOUT_FLOWER))}
    slow |= {item for item in items if item.get_closest_marker("processes")}
    return set(items) - slow - left_out(items, sparse=True)


def left_out(items, sparse=SPARSE):
    """Return the collected tests that only an exhaustive run takes; with ``sparse``, unmarked lists are thinned too."""
    dropped, products = set(), defaultdict(list)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "exhaustive" in marks:
            dropped.add(item)
        elif marks & {"pairwise", "each_value"}:
            products[item.function, 2 if "pairwise" in marks else 1].append(item)
    for (function, strength), cases in products.items():
        rows = [_row(case) for case in cases]
        assert len(rows[0]) > strength, f"{function.__name__} has too few parametrize marks to sample from"
        chosen = covering(rows, strength, seed=function.__name__)  # tests over the same product take different samples
        dropped.update(case for i, case in enumerate(cases) if i not in chosen)
    lists = defaultdict(list)
    for item in items:
        if item not in dropped:
            lists[item.parent, item.originalname].append(item)
    for cases in lists.values():
        if mark := _thinning(cases[0], sparse):
            chosen = thinned([case.name for case in cases], *mark.args, **mark.kwargs)
            dropped.update(case for case in cases if case.name not in chosen)
    return dropped


def _thinning(item, sparse):
    """Return the mark `one_in` that applies to a test's cases, or None."""
    costly = item.get_closest_marker("slow") and not _within(item, {"releases"})
    sampled = (sparse or costly) and not _within(item, ABOUT_FLOWER)
    return item.get_closest_marker("one_in", pytest.mark.one_in(3).mark if sampled else None)


def _within(item, folders):
    return item.path.parent.name in folders


def _row(item):
    """Return a case's value for each parametrize mark, by identity: values need not be hashable."""
    columns = (mark.args[0] for mark in item.iter_markers("parametrize"))
    return [
        tuple(id(item.callspec.params[name.strip()]) for name in (names.split(",") if isinstance(names, str) else names))
        for names in columns
    ]

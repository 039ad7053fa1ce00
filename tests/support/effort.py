"""How much of a search runs: a covering sample in `make test`, all of it in `make test-exhaustive`."""

from __future__ import annotations

import os
import random
from collections import defaultdict
from itertools import combinations

EXHAUSTIVE = os.environ.get("EXHAUSTIVE") == "1"

MARKERS = (
    "each_value: of stacked parametrize marks, run enough cases to use every value",
    "pairwise: of stacked parametrize marks, run enough cases to use every pair of values",
    "exhaustive: run only in `make test-exhaustive`",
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


def left_out(items):
    """Return the collected tests that only an exhaustive run takes."""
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
    return dropped


def _row(item):
    """Return a case's value for each parametrize mark, by identity: values need not be hashable."""
    columns = (mark.args[0] for mark in item.iter_markers("parametrize"))
    return [
        tuple(id(item.callspec.params[name.strip()]) for name in (names.split(",") if isinstance(names, str) else names))
        for names in columns
    ]

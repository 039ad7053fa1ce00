"""The number of examples of a property test, and short lists in the place of large grids."""

from __future__ import annotations

import os

EXHAUSTIVE = os.environ.get("EXHAUSTIVE") == "1"


def effort(usual: int, exhaustive: int) -> int:
    """Return the number of examples: the second one in `make test-exhaustive`."""
    return exhaustive if EXHAUSTIVE else usual


def in_turn(*columns):
    """Like `zip`, but the shorter columns begin again until the longest ends. So every value is in a case."""
    columns = [list(column) for column in columns]
    return [tuple(column[i % len(column)] for column in columns) for i in range(max(map(len, columns)))]

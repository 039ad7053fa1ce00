"""Sorting each column of a matrix, as the coordinate-wise rules need it."""

from __future__ import annotations

import functools

import numpy as np

from flwr_robustcomp.compressors.ops.namespace import Floats

__all__ = ["FEW_ROWS", "sorted_columns"]


FEW_ROWS = 32
"""Up to so many rows, NumPy's sort spends its time on starting each column, and takes 2 to 10 times as long as a network."""


def sorted_columns(values: Floats, cut: int | None = None) -> Floats:
    """Return ``np.sort(values, axis=0)`` for a matrix of shape (k, c). Zeros of either sign count as equal.

    With a ``cut``, only select: the rows ``cut`` to ``k - 1 - cut`` get the middle values, and the first and the last of these
    are in their places. The other rows hold anything.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.rules.ordering import sorted_columns
    >>> sorted_columns(np.array([[3.0, 1.0], [1.0, 5.0], [2.0, 0.0]])).tolist()
    [[1.0, 0.0], [2.0, 1.0], [3.0, 5.0]]
    """
    if len(values) > FEW_ROWS:
        return np.sort(values, axis=0)
    starts, steps = _schedule(len(values), cut)
    room = np.empty((len(values) + 1, values.shape[1]), values.dtype)
    room[starts] = values
    rows = list(room)
    for extreme, first, second, result in steps:
        extreme(rows[first], rows[second], out=rows[result])
    return room[:-1]


@functools.cache
def _schedule(k: int, cut: int | None) -> tuple[list[int], list[tuple[np.ufunc, int, int, int]]]:
    """Lay the network out in k + 1 rows: return where each value starts, and each step's function, inputs and output.

    A comparator writes its minimum to the spare row, which saves a copy. Tracing that from the end leaves the result in order,
    and shows which steps a selection can do without.
    """
    places, spare = list(range(k)), k
    needed = set(range(k) if cut is None else range(cut, k - cut))
    unordered = set(() if cut is None else range(cut + 1, k - cut - 1))
    steps: list[tuple[np.ufunc, int, int, int]] = []
    for i, j in reversed(_network(k)):
        if needed.isdisjoint((i, j)) or unordered.issuperset((i, j)):
            continue
        places[i], spare = spare, places[i]
        if j in needed:
            steps.append((np.maximum, places[i], places[j], places[j]))
        if i in needed:
            steps.append((np.fmin, places[i], places[j], spare))  # with `maximum`, this takes NaN for the largest value
        needed |= {i, j}
        unordered -= {i, j}
    return places, steps[::-1]


def _network(k: int) -> list[tuple[int, int]]:
    """Return the comparators of Batcher's merge exchange, which sort k values (Knuth, volume 3, algorithm 5.2.2M)."""
    powers = [1 << n for n in reversed(range((k - 1).bit_length()))]
    pairs = []
    for p in powers:
        passes = [(p, 0)] + [(q - p, p) for q in powers if q > p]
        pairs += [(i, i + distance) for distance, bit in passes for i in range(k - distance) if i & p == bit]
    return pairs

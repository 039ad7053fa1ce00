"""Sorting each column of a matrix, as the coordinate-wise rules need it."""

from __future__ import annotations

import functools

import numpy as np
import numpy.typing as npt

__all__ = ["sorted_columns"]

Floats = npt.NDArray[np.floating]

_FEW = 32
"""Up to so many rows, NumPy's sort spends its time on starting each column, and takes 2 to 10 times as long as a network."""


def sorted_columns(values: Floats) -> Floats:
    """Return ``np.sort(values, axis=0)`` for a matrix of shape (k, c). Zeros of either sign count as equal.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp.filters.rules.ordering import sorted_columns
    >>> sorted_columns(np.array([[3.0, 1.0], [1.0, 5.0], [2.0, 0.0]])).tolist()
    [[1.0, 0.0], [2.0, 1.0], [3.0, 5.0]]
    """
    if len(values) > _FEW:
        return np.sort(values, axis=0)
    starts, steps = _schedule(len(values))
    room = np.empty((len(values) + 1, values.shape[1]), values.dtype)
    room[starts] = values
    rows = list(room)
    for first, second, spare in steps:
        np.fmin(rows[first], rows[second], out=rows[spare])  # with `maximum`, this takes NaN for the largest value
        np.maximum(rows[first], rows[second], out=rows[second])
    return room[:-1]


@functools.cache
def _schedule(k: int) -> tuple[list[int], list[tuple[int, int, int]]]:
    """Lay the network out in k + 1 rows: return where each value starts, and each comparator's two rows and the spare one.

    A comparator writes its minimum to the spare row, which saves a copy. Tracing that from the end leaves the result in order.
    """
    places, spare = list(range(k)), k
    steps = []
    for i, j in reversed(_network(k)):
        places[i], spare = spare, places[i]
        steps.append((places[i], places[j], spare))
    return places, steps[::-1]


def _network(k: int) -> list[tuple[int, int]]:
    """Return the comparators of Batcher's merge exchange, which sort k values (Knuth, volume 3, algorithm 5.2.2M)."""
    powers = [1 << n for n in reversed(range((k - 1).bit_length()))]
    pairs = []
    for p in powers:
        passes = [(p, 0)] + [(q - p, p) for q in powers if q > p]
        pairs += [(i, i + distance) for distance, bit in passes for i in range(k - distance) if i & p == bit]
    return pairs

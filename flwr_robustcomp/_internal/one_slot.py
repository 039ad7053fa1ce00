"""A cache of one entry, for repeated calls with the same objects, as when all nodes of a round get the same model."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

T = TypeVar("T")


class OneSlot(Generic[T]):
    """A cache that holds only the most recent result.

    One entry suffices because all nodes in a process share one model. Threads may compute a result twice, but never see a
    partial one.

    Examples
    --------
    >>> sizes, model = OneSlot(), {"weight": 1}
    >>> sizes.get([model], "bytes", lambda: print("counts") or 8)
    counts
    8
    >>> sizes.get([model], "bytes", lambda: print("counts") or 8)
    8
    """

    def __init__(self) -> None:
        self._last: tuple[Sequence[object], object, T] | None = None

    def get(self, subjects: Sequence[object], options: object, make: Callable[[], T]) -> T:
        """Return the cached result if ``subjects`` are identical and ``options`` are equal; otherwise cache ``make()``.

        ``subjects`` are compared with ``is``, which suits large objects, and are kept alive with the result. If ``make``
        raises, the exception propagates and nothing is cached.
        """
        last = self._last
        if last is not None and _is_same(last[0], subjects) and last[1] == options:
            return last[2]
        del last
        self.clear()  # the old result may be as large as the new one
        result = make()
        self._last = (subjects, options, result)
        return result

    def clear(self) -> None:
        """Let go of the result and of its subjects."""
        self._last = None


def _is_same(old: Sequence[object], new: Sequence[object]) -> bool:
    return len(old) == len(new) and all(map(operator.is_, old, new))

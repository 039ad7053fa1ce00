"""A cache of one entry, for repeated calls with the same objects, as when all nodes of a round get the same model."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

__all__ = ["OneSlot"]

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
        if (last := self._last) is not None:
            old_subjects, old_options, result = last
            if len(old_subjects) == len(subjects) and old_options == options and all(map(operator.is_, old_subjects, subjects)):
                return result
        result = make()
        self._last = (subjects, options, result)
        return result

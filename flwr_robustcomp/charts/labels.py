"""Label placement without overlaps, in pixels from the top left."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

__all__ = ["LONGEST", "Place", "apart", "beside"]

_LINE, _LETTER, _MARK = 14, 6.5, 7
"""Pixels from one line of text to the next, of a letter, about, and from a mark's middle to its edge."""

LONGEST = 40
"""Letters of a name; the rest is cut off."""


class Place(NamedTuple):
    """Where a name stands, from its mark: its near end, and the distance to the right and down."""

    align: str
    dx: int
    dy: int


_PLACES = (Place("left", 9, -10), Place("right", -9, -10), Place("left", 9, 12), Place("right", -9, 12), Place("left", 9, 26))


def apart(places: Sequence[float], height: int) -> list[float]:
    """Return where names stand under each other that belong at some heights: in the same order, with a line for each.

    Examples
    --------
    >>> apart([100, 102, 50], height=260)
    [100, 114, 50]
    """
    order = sorted(range(len(places)), key=places.__getitem__)
    line = min(_LINE, height / max(1, len(places)))
    spaced, free = [*places], 4.0
    for at in order:
        spaced[at] = max(places[at], free)
        free = spaced[at] + line
    free = float(height)
    for at in reversed(order):
        spaced[at] = min(spaced[at], free)
        free = spaced[at] - line
    return spaced


def beside(marks: Sequence[tuple[float, float]], names: Sequence[str | None], width: int) -> list[Place | None]:
    """Return a place for the name of each mark; None for marks without a name, and where there is no room.

    Parameters
    ----------
    marks : sequence of (x, y)
        All marks of the chart: a name hides none of them either.
    names : sequence of str or None
        One for each mark.
    width : int
        Of the chart.
    """
    taken = [(x - _MARK, x + _MARK, y) for x, y in marks]
    placed: list[Place | None] = []
    for (x, y), name in zip(marks, names, strict=True):
        placed.append(None)
        for place in _PLACES if name else ():
            length = _LETTER * min(len(name or ""), LONGEST)
            begin = x + place.dx - (length if place.align == "right" else 0)
            end, line = begin + length, y + place.dy
            if begin >= 0 and end <= width and all(end < a or b < begin or abs(line - at) >= _LINE - 2 for a, b, at in taken):
                taken.append((begin, end, line))
                placed[-1] = place
                break
    return placed

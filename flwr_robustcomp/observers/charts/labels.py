"""Label placement without overlaps, in pixels from the top left."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

__all__ = ["LONGEST", "Place", "apart", "beside"]

_LINE, _LETTER, _MARK = 14, 6.5, 7
"""Line height, approximate character width and marker radius, in pixels."""

LONGEST = 40
"""The most characters of a label that are shown."""


class Place(NamedTuple):
    """A label's position relative to its marker: text alignment, and offsets right and down in pixels."""

    align: str
    dx: int
    dy: int


_PLACES = (Place("left", 9, -10), Place("right", -9, -10), Place("left", 9, 12), Place("right", -9, 12), Place("left", 9, 26))


def apart(places: Sequence[float], height: int) -> list[float]:
    """Shift the vertical positions of labels so that they do not overlap, keeping them in order and within ``height``.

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
    """Place a label next to each marker, inside the chart's ``width``, without covering other labels or markers.

    ``marks`` holds each marker's (x, y) in pixels. The result has None where the name is None or there is no room.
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

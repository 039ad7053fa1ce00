from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.observers.charts.canvas import apart, beside

HEIGHT, WIDTH = 260, 440
PLACES = st.tuples(st.floats(0, WIDTH), st.floats(0, HEIGHT))


@given(st.lists(st.floats(0, HEIGHT), max_size=18))
def test_names_at_the_ends_of_lines_keep_their_order_and_have_a_line_each(places: list[float]) -> None:
    found = apart(places, HEIGHT)
    ranked = [at for _, _, at in sorted(zip(places, itertools.count(), found, strict=False))]
    assert all(b - a >= 13.9 for a, b in itertools.pairwise(ranked))
    assert all(at <= HEIGHT for at in found)


@given(st.lists(PLACES, max_size=12), st.integers(1, 60))
def test_names_of_marks_hide_nothing(marks: list[tuple[float, float]], length: int) -> None:
    size = 6.5 * min(length, 40)
    boxes = []
    for (x, y), place in zip(marks, beside(marks, ["n" * length] * len(marks), WIDTH), strict=True):
        if place is not None:
            begin = x + place.dx - size * (place.align == "right")
            boxes.append((begin, begin + size, y + place.dy))
    assert all(begin >= 0 and end <= WIDTH for begin, end, _ in boxes)
    marked = [(x, x, y) for x, y in marks]
    for one, other in [*itertools.combinations(boxes, 2), *itertools.product(boxes, marked)]:
        assert one[1] < other[0] or other[1] < one[0] or abs(one[2] - other[2]) >= 12

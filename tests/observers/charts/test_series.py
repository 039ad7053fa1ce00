from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from flwr_robustcomp.observers.charts.series import Axis, Chart, Point, Points, Series, axis_of
from flwr_robustcomp.simulations.report.tables import thinned

AXIS = Axis("round", 0.0, 4.0)


@given(st.lists(st.floats(allow_nan=True, allow_infinity=True), max_size=8), st.booleans())
def test_every_axis_can_be_drawn(values: list[float], log: bool) -> None:
    axis = axis_of("y", values, log=log)
    assert math.isfinite(axis.low)
    assert axis.low < axis.high or not math.isfinite(axis.high - axis.low)
    for value in values:
        if math.isfinite(value):
            assert 0 <= axis.place(value) <= 1


@given(st.integers(1, 5000))
def test_thinning_keeps_both_ends(count: int) -> None:
    at = thinned(count)
    assert at[0] == 0
    assert at[-1] == count - 1
    assert len(at) <= 80
    assert at == sorted(set(at))


@given(st.lists(st.floats(-1, 9) | st.just(math.nan) | st.just(math.inf), min_size=5, max_size=5))
def test_nothing_leaves_a_chart_in_silence(values: list[float]) -> None:
    chart = Chart("n", "t", [Series("ours", 0, range(5), values)], AXIS, Axis("error", 0.0, 5.0))
    shown = [math.isfinite(value) and 0 <= value <= 5 for value in values]
    measured = [value for value in values if not math.isnan(value)]
    if not measured or math.isinf(measured[-1]) or any(math.isfinite(value) and not 0 <= value <= 5 for value in values):
        assert any(note.startswith("ours ") for note in chart.notes)
    if all(shown):
        assert chart.notes == []


@given(st.lists(st.tuples(st.integers(1, 5), st.integers(0, 5)), min_size=1, max_size=9), st.booleans())
def test_a_mark_is_on_the_frontier_unless_another_is_as_good_for_less(places: list[tuple[int, int]], higher: bool) -> None:
    points = Points("n", "t", [Point("a", "b", 0, x, y, str(y)) for x, y in places], AXIS, AXIS, higher)
    for (x, y), on in zip(places, points.frontier, strict=True):
        as_good = [(a, b) for a, b in places if a <= x and (b >= y if higher else b <= y)]
        assert on == (set(as_good) == {(x, y)})

"""Specifications, as Vega-Lite itself draws them."""

from __future__ import annotations

import itertools
import math
import re
from xml.etree import ElementTree

import pytest

from flwr_robustcomp.observers.charts import specs as charts
from flwr_robustcomp.observers.charts.canvas import HEIGHT, LIGHT, printed
from flwr_robustcomp.observers.charts.fates import fates_of
from flwr_robustcomp.observers.charts.series import Axis, Chart, Point, Points, Series

ROUNDS = Axis("round", 0.0, 4.0)
SVG = "{http://www.w3.org/2000/svg}"


def _drawn(panel: charts.Panel) -> ElementTree.Element:
    return ElementTree.fromstring(charts.drawing(charts.specification(panel)))


def _paths(root: ElementTree.Element, kind: str) -> list[str]:
    """Return the outlines of a kind of mark."""
    groups = [group for group in root.iter(f"{SVG}g") if f"{kind} role-mark" in group.get("class", "")]
    return [path.attrib["d"] for group in groups for path in group.iter(f"{SVG}path")]


def _texts(root: ElementTree.Element) -> list[str]:
    return [text.text or "" for text in root.iter(f"{SVG}text")]


@pytest.mark.slow
def test_a_line_has_its_values_its_band_and_its_name() -> None:
    series = Series("a.b[0] <c>", 1, range(5), [0.0, 0.25, 0.5, 0.75, 1.0], [0.0] * 5, [1.0] * 5)
    root = _drawn(Chart("n", "t", [series], ROUNDS, Axis("accuracy", 0, 1, percent=True)))
    (line,) = _paths(root, "mark-line")
    places = [tuple(map(float, place)) for place in re.findall(r"([\d.]+),([\d.]+)", line)]
    assert [y for _, y in places] == pytest.approx([HEIGHT * (1 - y) for y in series.mid])
    assert len(_paths(root, "mark-area")) == 1
    assert {"a.b[0] <c>", "100%", "round", "accuracy"} <= set(_texts(root))


@pytest.mark.slow
def test_a_gap_breaks_a_line() -> None:
    series = Series("s", 0, range(5), [1.0, math.nan, 3.0, 4.0, math.inf])
    (line,) = _paths(_drawn(Chart("n", "t", [series], ROUNDS, Axis("error", 0, 5))), "mark-line")
    assert line.count("M") == 2


def test_names_of_lines_that_end_together_do_not_overlap() -> None:
    lines = [Series(f"line {k}", k, range(5), [0.5] * 4 + [0.001 * k]) for k in range(8)]
    spec = charts.lines(Chart("n", "t", lines, ROUNDS, Axis("accuracy", 0, 1, percent=True)))
    places = sorted(row["at"] for row in spec["layer"][-1]["data"]["values"])
    assert min(b - a for a, b in itertools.pairwise(places)) >= 13.9
    assert 0 <= places[0] <= places[-1] <= HEIGHT


def test_the_best_marks_are_joined_and_named() -> None:
    found = [("ours", "sign", 1.0, 0.9), ("theirs", "sign", 2.0, 0.5), ("fed-avg", "none", 30.0, 0.95)]
    marks = [Point(label, group, look, x, y, f"{y:.0%}") for look, (label, group, x, y) in enumerate(found)]
    root = _drawn(Points("n", "t", marks, Axis("MB", 0.5, 40, log=True), Axis("accuracy", 0, 1, percent=True), True))
    assert len(_paths(root, "mark-symbol")) == 3
    texts = _texts(root)
    assert {"ours, sign", "fed-avg, none"} <= set(texts)
    assert "theirs, sign" not in texts


def test_a_strip_has_a_bar_for_every_span() -> None:
    fates = fates_of([{"round": 1, "trimmed": [2]}, {"round": 2, "trimmed": [2], "rejected": {"0": "x"}}], 3, {2})
    assert len(_paths(_drawn(fates), "mark-rect")) == len(fates.names) + len(fates.spans)


def test_no_name_ends_the_process() -> None:
    name = "\x00\x1b[31m\uffff\n\u202e</script>"
    root = _drawn(Chart(name, name, [Series(name, 0, range(5), [1.0] * 5)], ROUNDS, Axis(name, 0, 5)))
    assert any("\\x00\\x1b[31m" in text for text in _texts(root))


def test_on_paper_every_colour_has_a_value() -> None:
    chart = Chart("n", "t", [Series("s", 0, range(5), [1.0] * 5)], ROUNDS, Axis("error", 0, 5))
    svg = charts.drawing(charts.lines(chart))
    assert "var(--s0)" in svg
    assert "var(" not in printed(svg)
    assert LIGHT["s0"] in printed(svg)

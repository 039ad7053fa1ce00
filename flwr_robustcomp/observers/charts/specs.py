"""Vega-Lite specifications of line charts, scatter plots and node-by-round grids.

Each function takes plain data and returns JSON. A page renders it with `vegaEmbed` (see `canvas`); `drawing` needs no browser.
Colours are CSS variables, so the page must include the `style_sheet` of `canvas`. A chart is as wide as its container.

Examples
--------
>>> from flwr_robustcomp.observers.charts.specs import drawing, lines
>>> from flwr_robustcomp.observers.charts.series import Axis, Chart, Series
>>> curve = Series("ours", 0, x=[0, 1, 2], mid=[0.1, 0.6, 0.9])
>>> chart = Chart("a", "no attack", [curve], Axis("round", 0, 2), Axis("accuracy", 0, 1, percent=True))
>>> drawing(lines(chart))[:4]
'<svg'
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable

from flwr_robustcomp.observers.charts.canvas import (
    CONFIG,
    HEIGHT,
    HIDDEN,
    LONGEST,
    ZOOM,
    Place,
    Spec,
    apart,
    axis,
    beside,
    drawing,
    escaped,
    frame,
    look,
    number,
    scale,
)
from flwr_robustcomp.observers.charts.fates import Fates
from flwr_robustcomp.observers.charts.series import Chart, Points, Series

__all__ = ["CONFIG", "HIDDEN", "Panel", "Spec", "drawing", "lines", "scatter", "specification", "strip"]

Panel = Chart | Points | Fates
"""Any drawable chart. Each has a name, a title, a legend, a description and notes."""

_WIDTH = 440
"""The assumed width, in pixels, of a panel's plotting area when two panels share a row."""

_NAMES_WIDTH = 190
"""The maximum width, in pixels, of the labels at the ends of lines."""


def specification(panel: Panel) -> Spec:
    """Return the Vega-Lite specification of any kind of chart, with control characters escaped."""
    match panel:
        case Chart():
            spec = lines(panel)
        case Points():
            spec = scatter(panel)
        case Fates():
            spec = strip(panel)
    return dict(escaped(spec))


def lines(chart: Chart) -> Spec:
    """Return the Vega-Lite specification of a line chart, with bands, a label at each line's end, and a tooltip.

    A series's ``look`` fixes its colour and dashes across charts. Ctrl and the wheel zoom, dragging pans, and a double click
    resets. A caller short of space can remove the end labels, which are the layer called ``names``.
    """
    labels = [series.label for series in chart.series]
    looks = [look(series.look) for series in chart.series]
    across = re.sub(r"[^\w ]", " ", chart.x.label.replace(",", ""))  # also a field name in the tooltip
    value = {"field": "y", "type": "quantitative", "scale": scale(chart.y), "axis": axis(chart.y)}
    shown = "format(datum.y, '.1%')" if chart.y.percent else "format(datum.y, '.3~g')"
    points = {"mark": {"type": "point", "filled": True, "opacity": 1, "clip": True}, "encoding": {"y": value}}
    has_lone_point = any(sum(map(math.isfinite, series.mid)) == 1 for series in chart.series)  # which makes no line
    return {
        **frame(chart.description),
        "data": {"values": [_columns(series, across) for series in chart.series]},
        "transform": [{"flatten": [across, "y", "low", "high"]}, {"filter": f"indexof({HIDDEN}, datum.label) < 0"}],
        "encoding": {
            "x": {"field": across, "type": "quantitative", "scale": scale(chart.x), "axis": axis(chart.x)},
            "color": {"field": "label", "scale": {"domain": labels, "range": [colour for colour, _ in looks]}, "legend": None},
        },
        "layer": [
            {
                "mark": {"type": "area", "opacity": 0.16, "clip": True},
                "encoding": {"y": {**value, "field": "low"}, "y2": {"field": "high"}},
            },
            {
                "mark": {"type": "line", "strokeWidth": 2, "clip": True},
                "encoding": {
                    "y": value,
                    "strokeDash": {
                        "field": "label",
                        "scale": {"domain": labels, "range": [dashes for _, dashes in looks]},
                        "legend": None,
                    },
                },
                "params": [ZOOM],
            },
            {
                "name": "values",
                "transform": [
                    {"filter": "isValid(datum.y)"},
                    {"calculate": shown, "as": "shown"},
                    {"pivot": "label", "value": "shown", "groupby": [across], "op": "max"},
                ],
                "mark": {"type": "rule", "color": "var(--soft)", "tooltip": {"content": "data"}},
                "encoding": {"color": {"value": "var(--soft)"}, "opacity": _POINTED},
                "params": [_pointer(across)],
            },
            *([points] if chart.x.ticks or has_lone_point else []),
            *_marks(chart, across),
            _names(chart),
        ],
    }


def scatter(points: Points) -> Spec:
    """Return the Vega-Lite specification of a metric against traffic, with a line through the Pareto frontier."""
    rows = [
        {
            "label": point.label,
            "group": point.group,
            "x": number(point.x),
            "y": number(point.y),
            "shown": point.text,
            "best": best,
        }
        for point, best in zip(points.points, points.frontier, strict=True)
    ]
    labels = list(dict.fromkeys(point.label for point in points.points))
    looks = [look(next(point.look for point in points.points if point.label == label))[0] for label in labels]
    groups = list(dict.fromkeys(point.group for point in points.points))
    details = [{"field": "label", "title": "defence"}, {"field": "group", "title": "compressor"}]
    return {
        **frame(points.description),
        "data": {"values": rows},
        "transform": [{"filter": f"indexof({HIDDEN}, datum.label) < 0"}],
        "encoding": {
            "x": {"field": "x", "type": "quantitative", "scale": scale(points.x), "axis": axis(points.x)},
            "y": {"field": "y", "type": "quantitative", "scale": scale(points.y), "axis": axis(points.y)},
        },
        "layer": [
            {
                "transform": [{"filter": "datum.best"}],
                "mark": {"type": "line", "color": "var(--soft)", "strokeDash": [3, 3], "clip": True},
                "params": [{**ZOOM, "select": {**ZOOM["select"], "encodings": ["x", "y"]}}],
            },
            {
                "mark": {"type": "point", "filled": True, "size": 110, "opacity": 0.9, "clip": True},
                "encoding": {
                    "color": {"field": "label", "scale": {"domain": labels, "range": looks}, "legend": None},
                    "shape": {
                        "field": "group",
                        "scale": {"domain": groups},
                        "legend": {"title": None, "orient": "top", "symbolFillColor": "var(--soft)"}
                        if len(groups) > 1
                        else None,
                    },
                    "tooltip": [
                        *details,
                        {"field": "shown", "title": points.y.label},
                        {"field": "x", "title": "MB", "format": ",.3~r"},
                    ],
                },
            },
            _named_marks(points),
        ],
    }


def strip(fates: Fates) -> Spec:
    """Return the Vega-Lite specification of a node-by-round grid, coloured by what became of each update."""
    rounds = {"type": "quantitative", "scale": {"domain": [0.5, fates.rounds + 0.5], "nice": False}}
    rows = {"field": "node", "type": "nominal", "scale": {"domain": fates.names, "paddingInner": 0.12}}
    kept = [{"node": name, "from": 0.5, "to": fates.rounds + 0.5} for name in fates.names]
    across = {
        "x2": {"field": "to"},
        "y": {**rows, "axis": {"title": None, "labelOverlap": True, "grid": False, "domain": False}},
    }
    return {
        **frame(fates.description),
        "height": 13 * max(1, len(fates.names)),
        "encoding": {"x": {"field": "from", **rounds, "axis": {"title": "round", "grid": False, "tickMinStep": 1}}, **across},
        "layer": [
            {"data": {"values": kept}, "mark": {"type": "bar", "color": "var(--grid)", "aria": False}},
            {
                "data": {
                    "values": [{"node": s.node, "from": s.first - 0.5, "to": s.last + 0.5, "fate": s.fate} for s in fates.spans]
                },
                "transform": [
                    {
                        "calculate": "(datum.from + 0.5) + (datum.to - datum.from > 1 ? ' to ' + (datum.to - 0.5) : '')",
                        "as": "rounds",
                    }
                ],
                "mark": {"type": "bar", "aria": False},
                "encoding": {
                    "color": {
                        "field": "fate",
                        "scale": {"domain": list(fates.colours), "range": list(fates.colours.values())},
                        "legend": {"title": None, "orient": "top"},
                    },
                    "tooltip": [{"field": "node"}, {"field": "fate", "title": fates.subject}, {"field": "rounds"}],
                },
            },
        ],
    }


_POINTED: Spec = {"condition": {"param": "pointer", "empty": False, "value": 0.7}, "value": 0}


def _pointer(field: str) -> Spec:
    select = {"type": "point", "fields": [field], "nearest": True, "on": "pointerover", "clear": "pointerout"}
    return {"name": "pointer", "select": select}


def _columns(series: Series, across: str) -> Spec:
    """Return a line's data by column, which takes a third of the space of a dict per point. ``across`` names the x column."""
    low, high = series.low or series.mid, series.high or series.mid
    return {"label": series.label, **{name: [*map(number, of)] for name, of in ((across, series.x), ("y", series.mid))}} | {
        name: [*map(number, of)] for name, of in (("low", low), ("high", high))
    }


def _named_marks(points: Points) -> Spec:
    """Return a layer that labels the points on the Pareto frontier, where there is room."""
    marks = [(_WIDTH * points.x.place(point.x), HEIGHT * (1 - points.y.place(point.y))) for point in points.points]
    named = [
        f"{point.label}, {point.group}" if best else None for point, best in zip(points.points, points.frontier, strict=True)
    ]
    rows = [
        {"label": point.label, "name": name, "x": number(point.x), "y": number(point.y), **place._asdict()}
        for point, name, place in zip(points.points, named, beside(marks, named, _WIDTH), strict=True)
        if place is not None
    ]
    places = {key: {"expr": f"datum.{key}"} for key in Place._fields}
    return {
        "name": "names",
        "data": {"values": rows},
        "transform": [{"filter": f"indexof({HIDDEN}, datum.label) < 0"}],
        "mark": {"type": "text", "limit": 7 * LONGEST, "aria": False, "clip": False, **places},
        "encoding": {"text": {"field": "name"}},
    }


def _marks(chart: Chart, across: str) -> list[Spec]:
    """Return the layers of a chart's vertical marks. Each label has a line of its own, in the corner with more room."""
    if not chart.marks:
        return []
    places = [chart.y.place(value) for series in chart.series for value in series.mid if math.isfinite(value)]
    curves_are_low = 2 * sum(places) < len(places)
    first, step = (10, 14) if curves_are_low else (HEIGHT - 10, -14)
    rows = [
        {across: x, "label": label, "at": first + step * (line % 8), "side": 1 if chart.x.place(x) < 0.5 else -1}
        for line, (x, label) in enumerate(chart.marks)
    ]
    colour = {"color": {"value": "var(--soft)"}}
    aside = {"align": {"expr": "datum.side > 0 ? 'left' : 'right'"}, "dx": {"expr": "4 * datum.side"}}
    text = {"text": {"field": "label"}, "y": {"field": "at", "type": "quantitative", "scale": None, "axis": None}}
    return [
        {"data": {"values": rows}, "mark": {"type": "rule", "strokeDash": [4, 3], "clip": True}, "encoding": colour},
        {"data": {"values": rows}, "mark": {"type": "text", "clip": True, **aside}, "encoding": colour | text},
    ]


def _names(chart: Chart) -> Spec:
    """Return a Vega-Lite layer that labels each line at its end, with the labels shifted so that they do not overlap."""
    ends = [(last, series.label) for series in chart.series if (last := _last(series.mid)) is not None]
    places = apart([HEIGHT * (1 - chart.y.place(last)) for last, _ in ends], HEIGHT)
    rows = [{"label": label, "at": round(place, 1)} for place, (_, label) in zip(places, ends, strict=True)]
    return {
        "name": "names",
        "data": {"values": rows},
        "transform": [{"filter": f"indexof({HIDDEN}, datum.label) < 0"}],
        "mark": {"type": "text", "align": "left", "dx": 6, "limit": _NAMES_WIDTH, "aria": False, "clip": False},
        "encoding": {
            "text": {"field": "label"},
            "x": {"value": "width"},
            "y": {"field": "at", "type": "quantitative", "scale": None, "axis": None},
        },
    }


def _last(values: Iterable[float]) -> float | None:
    return next((value for value in reversed([*values]) if math.isfinite(value)), None)

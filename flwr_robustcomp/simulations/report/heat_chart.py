"""The heat map as a picture, for files; on the page it is a table."""

from __future__ import annotations

from flwr_robustcomp.charts.canvas import Spec, escaped, frame
from flwr_robustcomp.simulations.report.heatmap import HeatMap

__all__ = ["heat_chart"]

_VERDICTS = ("holds", "weak", "beaten", "none")


def heat_chart(heat: HeatMap) -> Spec:
    """Return the cells of a heat map with the colours of their verdicts, a row for each defence and compressor."""
    rows = [
        {"row": f"{name}, {compressor}", "column": column, "verdict": cell.verdict, "text": cell.text}
        for compressor, members in heat.groups
        for name, cells in members
        for column, cell in zip(heat.columns, cells, strict=True)
        if cell is not None
    ]
    axis = {"title": None, "domain": False, "ticks": False, "grid": False, "labelLimit": 260}
    colours = {"domain": _VERDICTS, "range": [f"var(--{verdict})" for verdict in _VERDICTS]}
    spec = {
        **frame(heat.table.caption),
        "height": 26 * max(1, len({row["row"] for row in rows})),
        "data": {"values": rows},
        "encoding": {
            "x": {"field": "column", "type": "nominal", "sort": None, "axis": {**axis, "labelAngle": -30}},
            "y": {"field": "row", "type": "nominal", "sort": None, "axis": axis},
        },
        "layer": [
            {
                "mark": {"type": "rect", "stroke": "var(--panel)", "strokeWidth": 2},
                "encoding": {"color": {"field": "verdict", "scale": colours, "legend": {"title": None, "orient": "top"}}},
            },
            {"mark": {"type": "text"}, "encoding": {"text": {"field": "text"}}},
        ],
    }
    return dict(escaped(spec))

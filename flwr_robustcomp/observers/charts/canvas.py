"""Shared Vega-Lite configuration, and rendering without a browser."""

from __future__ import annotations

import json
import math
from functools import lru_cache
from typing import Any

from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.observers.charts.library import NO_ADDRESS_SPACE, can_draw, converter
from flwr_robustcomp.observers.charts.series import Axis

__all__ = ["CONFIG", "HEIGHT", "HIDDEN", "ZOOM", "Spec", "axis", "drawing", "escaped", "frame", "number", "scale"]

Spec = dict[str, Any]
"""A Vega-Lite specification."""

HIDDEN = "hidden"
"""The name of the Vega signal through which a page hides series by label: ``view.signal("hidden", ["ours"]).run()``."""

HEIGHT = 260
"""The height of a chart's plotting area, in pixels."""

_LONGEST = 2000
"""A chart's text with control characters is cut to this length before they are escaped, which can lengthen it sixfold."""

CONFIG: Spec = {
    "background": None,
    "font": "system-ui, -apple-system, 'Segoe UI', Roboto, Arial, 'DejaVu Sans', sans-serif",
    "view": {"stroke": None},
    "axis": {
        "domainColor": "var(--soft)",
        "gridColor": "var(--grid)",
        "labelColor": "var(--soft)",
        "labelFontSize": 12,
        "tickColor": "var(--soft)",
        "titleColor": "var(--text)",
        "titleFontSize": 12,
        "titleFontWeight": "normal",
    },
    "axisX": {"labelFlush": False},  # a number stands under its tick, at the ends too
    "legend": {
        "labelColor": "var(--text)",
        "labelFontSize": 12,
        "titleColor": "var(--soft)",
        "titleFontWeight": "normal",
        "layout": {"top": {"anchor": "end"}},
    },
    "text": {"fill": "var(--text)", "fontSize": 12},
}
"""The Vega-Lite theme of all charts, used by `drawing` and by the pages."""

_DRAWING_FONT = "'Liberation Sans', Arial, Helvetica, sans-serif"
"""The renderer has the first of these, and the next two have its widths. So every machine lays a picture out alike.

The renderer also reads a system's font anew for each label that it measures, which doubles the time of a chart.
"""

_DRAWING_PADDING = {"left": 14, "top": 8, "right": 28, "bottom": 5}
"""Leaves room for the labels where a viewer has only a wider font."""

ZOOM: Spec = {
    "name": "view",
    "bind": "scales",
    # The plain wheel scrolls the page.
    "select": {"type": "interval", "encodings": ["x"], "zoom": "wheel![event.ctrlKey]"},
}
"""The Vega-Lite parameter that adds panning and zooming to a layer."""


def frame(description: str) -> Spec:
    """Return the top-level Vega-Lite properties that all charts share."""
    return {
        "$schema": "https://vega.github.io/schema/vega-lite/v6.json",
        "description": description,
        "width": "container",
        "height": HEIGHT,
        "padding": {"left": 5, "top": 8, "right": 10, "bottom": 5},
        "autosize": {"type": "fit-x", "contains": "padding"},
        "params": [{"name": HIDDEN, "value": []}],
    }


def scale(of: Axis) -> Spec:
    """Return the Vega-Lite scale (type and domain) for an `Axis`."""
    kind = {"type": "log"} if of.log else {"type": "linear", "zero": False}
    return {**kind, "domain": [of.low, of.high], "nice": False}


def axis(of: Axis) -> Spec:
    """Return the Vega-Lite axis (title, ticks and number format) for an `Axis`."""
    if of.ticks:
        places = [number(place) for place, _ in of.ticks]
        labels = json.dumps([printable(label, 40) for _, label in of.ticks])
        return {"title": of.label, "values": places, "labelExpr": f"{labels}[indexof({json.dumps(places)}, datum.value)]"}
    form = {"format": ".0%"} if of.percent else {"format": ".4~g"} if of.log else {}
    return {"title": of.label, "tickCount": 5, **form}


def number(value: float) -> float | None:
    """Round a value to five significant digits; None, which leaves a gap, if it is not finite."""
    return float(f"{value:.5g}") if math.isfinite(value) else None


def escaped(value: Any) -> Any:
    """Escape control characters in the strings of a Vega-Lite specification, as they crash the vl-convert 1.9.0 renderer."""
    if isinstance(value, str):
        return value if value.isprintable() else printable(value, _LONGEST)
    if isinstance(value, dict):
        return {key: escaped(inner) for key, inner in value.items()}
    return [escaped(inner) for inner in value] if isinstance(value, list) else value


def drawing(spec: Spec, *, width: int = 560) -> str:
    """Render a chart as SVG without a browser. Colours remain CSS variables, which `palette.printed` resolves.

    Raises `ConfigurationError` if vl-convert-python, from the extra ``simulation``, is not installed.
    """
    shown = [layer for layer in spec["layer"] if layer.get("name") != "values"]
    layers = [{key: value for key, value in layer.items() if key != "params"} for layer in shown]  # a picture has no zoom
    return _drawn(json.dumps({**spec, "width": width, "padding": _DRAWING_PADDING, "layer": layers}))


@lru_cache(maxsize=1000)
def _drawn(spec: str) -> str:
    if not can_draw():
        raise ConfigurationError(f"figures must be left out, because {NO_ADDRESS_SPACE}")
    return str(converter().vegalite_to_svg(spec, config=CONFIG | {"font": _DRAWING_FONT}, allowed_base_urls=[]))

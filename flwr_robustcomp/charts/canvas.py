"""Shared Vega-Lite configuration, and rendering without a browser."""

from __future__ import annotations

import json
import math
from functools import lru_cache
from typing import Any

from flwr_robustcomp.charts.series import Axis
from flwr_robustcomp.errors import ConfigurationError, printable

__all__ = ["CONFIG", "HEIGHT", "HIDDEN", "ZOOM", "Spec", "axis", "drawing", "escaped", "frame", "number", "scale"]

Spec = dict[str, Any]
"""A Vega-Lite specification."""

HIDDEN = "hidden"
"""The parameter that holds the labels which are not shown: ``view.signal("hidden", ["ours"]).run()``."""

HEIGHT = 260
"""Pixels between the axes."""

_LONGEST = 2000
"""Characters of a text with control characters, which count up to six each."""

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
"""The look that all charts share; `drawing` and the page hand it to Vega-Lite."""

ZOOM: Spec = {
    "name": "view",
    "bind": "scales",
    # The plain wheel scrolls the page.
    "select": {"type": "interval", "encodings": ["x"], "zoom": "wheel![event.ctrlKey]"},
}
"""The parameter of a layer whose chart can be moved and zoomed."""


def frame(description: str) -> Spec:
    """Return what every chart begins with."""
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
    """Return an axis as Vega-Lite's scale."""
    kind = {"type": "log"} if of.log else {"type": "linear", "zero": False}
    return {**kind, "domain": [of.low, of.high], "nice": False}


def axis(of: Axis) -> Spec:
    """Return an axis as Vega-Lite draws it."""
    form = {"format": ".0%"} if of.percent else {"format": ".4~g"} if of.log else {}
    return {"title": of.label, "tickCount": 5, **form}


def number(value: float) -> float | None:
    """Return five digits of a number, and null for a gap."""
    return float(f"{value:.5g}") if math.isfinite(value) else None


def escaped(value: Any) -> Any:
    """Return a specification with control characters escaped: vl-convert ends the process where it meets one (1.9.0)."""
    if isinstance(value, str):
        return value if value.isprintable() else printable(value, _LONGEST)
    if isinstance(value, dict):
        return {key: escaped(inner) for key, inner in value.items()}
    return [escaped(inner) for inner in value] if isinstance(value, list) else value


def drawing(spec: Spec, *, width: int = 560) -> str:
    """Return a chart as SVG, drawn without a browser; colours are still roles (see `palette.printed`).

    Raises
    ------
    ConfigurationError
        If vl-convert-python, which comes with the extra ``simulation``, is not installed.
    """
    still = {**spec, "width": width, "layer": [layer for layer in spec["layer"] if layer.get("name") != "values"]}
    return _drawn(json.dumps(still))


@lru_cache(maxsize=1000)
def _drawn(spec: str) -> str:
    try:
        import vl_convert  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("vl-convert-python is not installed: pip install vl-convert-python") from error
    return str(vl_convert.vegalite_to_svg(spec, config=CONFIG, allowed_base_urls=[]))

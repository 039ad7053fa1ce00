"""The charts' shared configuration, colours, labels and script, and rendering without a browser.

The colours of pages, charts and exported figures. Charts refer to colours by CSS variable, such as ``var(--s0)``, so one
drawing suits the light theme, the dark theme and print. An exported figure has no style sheet, so `printed` substitutes the
light colours.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import mmap
import re
import sys
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from types import ModuleType
from typing import Any, NamedTuple

from flwr_robustcomp._internal.files import open_regular, replace_file
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.observers.charts.series import Axis
from flwr_robustcomp.wire.flower.supernode import flower_home

_ENTRY = "window.vegaEmbed = vegaEmbed;"

_ADDRESS_SPACE = 65 << 30
"""The bytes that the converter's JavaScript engine reserves, without using them. If it cannot, it aborts the process."""

NO_ADDRESS_SPACE = "drawing a chart reserves 65 GiB of address space, which ulimit -v does not allow"


@cache
def can_draw() -> bool:
    """Whether the `converter` may draw charts in this process. Batch schedulers often limit the address space."""
    if sys.platform == "linux":
        try:
            mmap.mmap(-1, _ADDRESS_SPACE, flags=mmap.MAP_PRIVATE, prot=0).close()
        except OSError:
            return False
    return True


def converter() -> ModuleType:
    """Return the module of vl-convert-python, from the extra ``simulation``; `ConfigurationError` if it is not installed."""
    try:
        import vl_convert  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("vl-convert-python is not installed: pip install vl-convert-python") from error
    return vl_convert


@cache
def library() -> str:
    """Return the JavaScript bundle that defines ``vegaEmbed``, which the `converter` builds from its own Vega versions."""
    vl_convert = converter()
    embed, vega, lite = (
        vl_convert.get_vega_embed_version(),
        vl_convert.get_vega_version(),
        vl_convert.get_vegalite_versions()[-1],
    )
    rights = "copyright University of Washington Interactive Data Lab, BSD-3-Clause. D3: copyright Mike Bostock, ISC."
    heading = f"/*! Vega {vega}, Vega-Lite {lite}, vega-embed {embed}: {rights} */"
    return f"{heading}\n(() => {{\n{_bundle().rstrip()}\n}})();\n"  # scoped, to add no globals


def _bundle() -> str:
    """Return the bundle. Building it takes longer than the rest of a report, so it is kept in Flower's home, if there is one.

    A folder of records is no place for it, because that may be a stranger's. The file's first line is a digest of the rest.
    """
    name = f"robustcomp-cache/vl-convert-{converter().__version__}.js"
    with contextlib.suppress(OSError, RuntimeError), open_regular(flower_home() / name) as file:
        digest, _, script = file.read().partition(b"\n")
        if digest == _digest(script):
            return script.decode()
    script = str(converter().javascript_bundle(_ENTRY)).encode()
    with contextlib.suppress(OSError, RuntimeError):
        path = flower_home() / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(path, _digest(script) + b"\n" + script)
    return script.decode()


def _digest(script: bytes) -> bytes:
    return hashlib.sha256(_ENTRY.encode() + script).hexdigest().encode()


LIGHT = {
    "page": "#fbfbf9",
    "panel": "#ffffff",
    "text": "#1c2126",
    "soft": "#525b66",
    "rule": "#d8dce1",
    "grid": "#e6e9ed",
    "link": "#0a58a6",
    "notice": "#fff4dc",
    "holds": "#cfe8d8",
    "weak": "#f7e7b5",
    "beaten": "#f6c4b0",
    "none": "#f0f1f3",
    "s0": "#0067a5",
    "s1": "#c44a00",
    "s2": "#00785a",
    "s3": "#a8408a",
    "s4": "#8a6d00",
    "s5": "#2f7fb5",
    "s6": "#6b5fb5",
    "s7": "#4d5561",
}
"""The light theme's colours by CSS variable: backgrounds, text, verdicts, and the lines ``s0`` to ``s7``."""

DARK = {
    "page": "#14181c",
    "panel": "#1a1f24",
    "text": "#e7eaed",
    "soft": "#a9b2bc",
    "rule": "#363e47",
    "grid": "#2a3138",
    "link": "#82b9f2",
    "notice": "#3b3016",
    "holds": "#1d4a33",
    "weak": "#4c3f12",
    "beaten": "#67301b",
    "none": "#252b31",
    "s0": "#5aaee8",
    "s1": "#f08a4b",
    "s2": "#3fc79a",
    "s3": "#df8cc6",
    "s4": "#d6b648",
    "s5": "#8fd0f5",
    "s6": "#aea4f0",
    "s7": "#b8c0ca",
}
"""The dark theme's colours, with the same keys as `LIGHT`."""

LOOKS = 8
"""The number of distinct line colours."""

_DASHES = ((1, 0), (7, 3), (2, 3), (8, 3, 2, 3), (4, 2), (12, 3), (2, 2, 6, 2), (1, 4))


def look(index: int) -> tuple[str, list[int]]:
    """Return the colour and dash pattern for a line's style index.

    No two of the first 8 styles share a colour or a pattern. The first 64 are all distinct combinations.

    Examples
    --------
    >>> look(1), look(9)
    (('var(--s1)', [7, 3]), ('var(--s1)', [2, 3]))
    """
    return f"var(--s{index % LOOKS})", list(_DASHES[(index + index // LOOKS) % len(_DASHES)])


def style_sheet() -> str:
    """Return CSS that defines the colour variables: dark on screens that prefer it, and otherwise light."""
    dark = f"@media screen and (prefers-color-scheme: dark) {{ {_root(DARK)} }}"
    return f"{_root(LIGHT)}\n{dark}"


def _root(colours: Mapping[str, str]) -> str:
    return f":root {{ {' '.join(f'--{role}: {colour};' for role, colour in colours.items())} }}"


def printed(svg: str) -> str:
    """Replace the CSS colour variables in an SVG by the light theme's values."""
    return re.sub(r"var\(--(\w+)\)", lambda role: LIGHT[role[1]], svg)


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
    """Render a chart as SVG without a browser. Colours remain CSS variables, which `printed` resolves.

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

"""The colours of pages, charts and exported figures.

Charts refer to colours by CSS variable, such as ``var(--s0)``, so one drawing suits the light theme, the dark theme and print.
An exported figure has no style sheet, so `printed` substitutes the light colours.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

__all__ = ["DARK", "LIGHT", "LOOKS", "look", "printed", "style_sheet"]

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

"""Colours, once for everything: the page, its charts, and pictures saved as files.

Charts name a colour by its role, ``var(--s0)``, and never by its value. The page defines the roles for light, dark and paper:
one drawing suits all three. A picture that leaves the page has no style sheet: `printed` puts the light values in.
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
"""By role: grounds, text, verdicts (``holds``, ``weak``, ``beaten``), and lines ``s0`` on."""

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
"""The same roles on a dark ground."""

LOOKS = 8
"""Colours of lines."""

_DASHES = ((1, 0), (7, 3), (2, 3), (8, 3, 2, 3), (4, 2), (12, 3), (2, 2, 6, 2), (1, 4))


def look(index: int) -> tuple[str, list[int]]:
    """Return colour and dashes of a line; 64 of them differ in one or the other, and the first eight in both.

    Examples
    --------
    >>> look(1), look(9)
    (('var(--s1)', [7, 3]), ('var(--s1)', [2, 3]))
    """
    return f"var(--s{index % LOOKS})", list(_DASHES[(index + index // LOOKS) % len(_DASHES)])


def style_sheet() -> str:
    """Return the roles as CSS variables: light, dark where the reader's system is, and light on paper."""
    dark = f"@media screen and (prefers-color-scheme: dark) {{ {_root(DARK)} }}"
    return f"{_root(LIGHT)}\n{dark}"


def _root(colours: Mapping[str, str]) -> str:
    return f":root {{ {' '.join(f'--{role}: {colour};' for role, colour in colours.items())} }}"


def printed(svg: str) -> str:
    """Return a drawing with the light colours in place of their roles."""
    return re.sub(r"var\(--(\w+)\)", lambda role: LIGHT[role[1]], svg)

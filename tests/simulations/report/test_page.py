"""What can be held about the page without a browser."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from html.parser import HTMLParser
from pathlib import Path

import pytest

from flwr_robustcomp.observers.charts.canvas import DARK, LIGHT, library
from flwr_robustcomp.simulations.report.study import read_study

pytestmark = pytest.mark.slow

SCHEMA = "https://vega.github.io/schema/vega-lite/v6.json"  # a name, which nobody opens
VOID = {"meta", "link", "input", "br", "img", "hr"}


class Document(HTMLParser):
    """Every element with its attributes, in order; raises where tags do not nest."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str]]] = []
        self._open: list[str] = []
        self.feed(text)
        self.close()
        assert self._open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))
        if tag not in VOID:
            self._open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag


@pytest.fixture(scope="module")
def text(page: Path) -> str:
    return page.read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def document(text: str) -> Document:
    return Document(text)


def _all(document: Document, tag: str) -> list[dict[str, str]]:
    return [attributes for name, attributes in document.elements if name == tag]


def test_nothing_points_outside(document: Document, text: str) -> None:
    for _, attributes in document.elements:
        for name in ("src", "href", "srcset", "action", "poster", "data", "xlink:href"):
            assert attributes.get(name, "#").startswith(("#", "data:"))
    own = re.sub(r'xmlns(:\w+)?="[^"]*"', "", text.replace(library(), "").replace(SCHEMA, ""))
    assert not re.search(r"https?:|@import|url\((?!#)", own)
    assert len(own) < 1_000_000


def test_ids_are_unique_and_every_reference_has_its_target(document: Document) -> None:
    ids = Counter(attributes["id"] for _, attributes in document.elements if "id" in attributes)
    assert [name for name, count in ids.items() if count > 1] == []
    links = {a["href"].removeprefix("#") for a in _all(document, "a")}
    names = {one for _, a in document.elements for one in a.get("aria-labelledby", "").split()}
    assert links
    assert names
    assert links | names <= ids.keys()


def test_every_chart_has_a_name_and_a_table(document: Document, text: str) -> None:
    charts = [a for a in _all(document, "div") if a.get("class") == "chart"]
    assert len(charts) > 10
    assert all(a["role"] == "img" and a["aria-label"] for a in charts)
    assert len({a["data-name"] for a in charts}) == len(charts)
    assert len(_all(document, "svg")) > 10  # drawn for those without scripts
    blocks = text.count('<details class="block"')
    assert blocks == len(re.findall(r"The same as a table</summary>\s*<div class=\"scroll\"[^>]*>\s*<table>", text)) > 4
    assert len(_all(document, "table")) == text.count("<caption>")


def test_headings_go_down_one_level_at_a_time(document: Document) -> None:
    levels = [int(tag[1]) for tag, _ in document.elements if re.fullmatch("h[1-6]", tag)]
    assert levels[0] == 1
    assert levels.count(1) == 1
    assert all(after <= before + 1 for before, after in itertools.pairwise(levels))
    assert ("html", {"lang": "en"}) in document.elements
    assert any(a.get("name") == "viewport" for a in _all(document, "meta"))


def test_names_from_a_suite_are_text_and_never_markup(text: str) -> None:
    assert "<vote>" not in text
    assert "&lt;vote&gt; &amp; co" in text


def test_the_page_says_how_to_repeat_it(text: str, folder: Path) -> None:
    assert "robustcomp compare digits.toml squares.toml" in text
    study = read_study(folder)
    for section in study.sections:
        assert all(cell.scenario.key in text for cell in section.cells)
    assert study.starts[0]["versions"]["torch"] in text


# -- colours, by WCAG 2.2's formula for contrast ----------------------------------------------------------------------------

PALETTES = {"light": LIGHT, "dark": DARK}


def test_both_schemes_have_the_same_roles() -> None:
    assert LIGHT.keys() == DARK.keys()


def _luminance(colour: str) -> float:
    values = [int(colour[i : i + 2], 16) / 255 for i in (1, 3, 5)]
    linear = [v / 12.92 if v <= 0.04045 else ((v + 0.055) / 1.055) ** 2.4 for v in values]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def _contrast(one: str, other: str) -> float:
    low, high = sorted((_luminance(one), _luminance(other)))
    return (high + 0.05) / (low + 0.05)


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_text_has_contrast_on_every_ground_it_stands_on(scheme: str) -> None:
    colours = PALETTES[scheme]
    grounds = [colours[name] for name in ("page", "panel")]
    for name in ("text", "soft", "link"):
        assert min(_contrast(colours[name], ground) for ground in grounds) >= 4.5
    heat = [colours[name] for name in ("holds", "weak", "beaten", "none")]
    assert min(_contrast(colours["text"], ground) for ground in [*heat, colours["notice"]]) >= 4.5
    assert _contrast(colours["link"], colours["notice"]) >= 4.5


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_lines_have_contrast_on_the_panel(scheme: str) -> None:
    colours = PALETTES[scheme]
    lines = [colour for name, colour in colours.items() if re.fullmatch(r"s\d", name)]
    assert len(lines) == 8
    assert min(_contrast(line, colours["panel"]) for line in lines) >= 3  # WCAG 1.4.11, graphical objects

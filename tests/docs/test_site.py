"""The built site in a real browser: without a network, on a phone's width, in the dark. SITE names its folder."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from tests.docs.blocks import PAGES
from tests.simulations.kit import until
from tests.support.browser import HAS_BROWSER, barriers, chromium, needs_axe, show

pytestmark = pytest.mark.skipif("SITE" not in os.environ, reason="`make test-site` builds the site and tests it")


@pytest.fixture(scope="module")
def site() -> Path:
    return Path(os.environ["SITE"]).resolve()


@pytest.fixture(scope="module")
def tab():
    if not HAS_BROWSER:
        pytest.skip("no Chromium on this machine")
    with chromium() as page:
        yield page


def test_every_page_is_there(site: Path) -> None:
    for page in PAGES:
        address = page.removeprefix("docs/").replace("README", "index").replace("CONTRIBUTING", "contributing/index")
        assert (site / address).with_suffix(".html").exists(), page


def test_every_page_names_the_version(site: Path) -> None:
    import flwr_robustcomp

    name = f"flwr_robustcomp {flwr_robustcomp.__version__}"
    assert all(name in path.read_text(encoding="utf-8") for path in site.rglob("*.html") if path.parent.name != "examples")
    assert f"[{flwr_robustcomp.__version__}]" in (site / "changelog.html").read_text(encoding="utf-8")


def test_every_public_name_is_in_the_reference(site: Path) -> None:
    import flwr_robustcomp

    reference = (site / "reference/api/flwr_robustcomp.html").read_text(encoding="utf-8")
    missing = [name for name in flwr_robustcomp.__all__ if f'id="flwr_robustcomp.{name}"' not in reference]
    assert missing == []


def test_every_command_is_in_the_reference(site: Path) -> None:
    page = (site / "reference/command-line.html").read_text(encoding="utf-8")
    for command in ("run", "compare", "report", "reproduce", "advise", "compressors"):
        assert f"robustcomp {command}</code>" in page, command
    assert "--checkpoint" in page


def test_every_setting_is_in_a_table(site: Path) -> None:
    from tests.docs.parameters import PARAMETERS

    pages = "".join(
        (site / name).read_text(encoding="utf-8") for name in ("reference/settings.html", "reference/components.html")
    )
    tables = "".join(re.findall(r"<table.*?</table>", pages, re.DOTALL))
    cells = set(re.findall(r"<code>([\w-]+)(?: = [^<]*)?</code>", tables))  # a parameter may stand with its default
    names = {*PARAMETERS, *(parameter.name for parameters in PARAMETERS.values() for parameter in parameters)}
    assert not names - cells


WIDE = ("<table", "<pre", "<img", "<svg", "<math")
"""What can be wider than a phone."""


def test_pages_fetch_nothing_and_fit_a_phone(site: Path, tab) -> None:
    for path in sorted(site.rglob("*.html")):
        if path.name == "404.html":
            continue  # made for a server, from whose root it takes its styles
        article = path.read_text(encoding="utf-8").partition("<article")[2].partition("</article>")[0]
        if article and not any(element in article for element in WIDE):
            continue  # plain text, which wraps
        log = show(tab, path, width=390)
        assert log.complaints == [], path
        assert [url for url in log.requests if not url.startswith(("file:", "data:", "about:", "blob:"))] == [], path
        assert tab.evaluate("document.documentElement.scrollWidth") <= 390, path


def test_dark_is_dark(site: Path, tab) -> None:
    for dark in (False, True):
        show(tab, site / "guide/simulate.html", width=1280, dark=dark)
        red = "Number(getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0])"
        assert (tab.evaluate(red) < 64) is dark


@needs_axe
@pytest.mark.parametrize(("page", "width", "dark"), [("benchmarks/speed", 390, True), ("guide/deploy", 1280, False)])
def test_nobody_is_shut_out(site: Path, tab, page: str, width: int, dark: bool) -> None:
    show(tab, site / f"{page}.html", width=width, dark=dark)
    assert until(
        lambda: tab.evaluate("document.querySelectorAll('.md-typeset__scrollwrap[tabindex]').length > 0") or width > 600
    )
    assert barriers(tab) == []


def search(site: Path, tab, words: str) -> list[str]:
    """Return the addresses that the site's own search finds, the best first."""
    show(tab, site / "index.html", width=1280)
    tab.evaluate(
        f"(box => {{ box.focus(); box.value = '{words}'; box.dispatchEvent(new Event('input', {{bubbles: true}})) }})"
        "(document.querySelector('[data-md-component=search-query]'))"
    )
    links = tab.locator(".md-search-result__item > .md-search-result__link")
    links.first.wait_for(state="attached")
    return links.evaluate_all("links => links.map(link => link.href)")


def test_the_search_works_without_a_server(site: Path, tab) -> None:
    assert len(search(site, tab, "majority")) > 3


@pytest.mark.parametrize("parameter", ["rejected_spend_trim", "length_screen", "quarantine_after"])
def test_the_search_finds_a_parameter_among_the_settings(site: Path, tab, parameter: str) -> None:
    assert any(link.startswith((site / "reference/settings.html").as_uri()) for link in search(site, tab, parameter)[:3])


@pytest.mark.parametrize("name", ["resends", "most_absent", "num_nodes_to_select"])
def test_the_search_finds_a_rare_setting_in_the_reference(site: Path, tab, name: str) -> None:
    assert any(link.startswith((site / "reference/components.html").as_uri()) for link in search(site, tab, name)[:3])


def test_formulas_are_drawn(site: Path, tab) -> None:
    show(tab, site / "reference/theory.html", width=1280)
    source = (Path(__file__).parents[2] / "docs/reference/theory.md").read_text(encoding="utf-8")
    assert tab.evaluate("document.querySelectorAll('math').length") == len(re.findall(r"\$+[^$]+\$+", source)) > 0
    assert tab.evaluate("[...document.querySelectorAll('msqrt')].every(root => root.getBoundingClientRect().height > 10)")
    assert "$" not in tab.evaluate("document.querySelector('article').innerText")
    bars = "[...one.querySelectorAll('mo')].filter(mo => mo.textContent === '‖')"
    heights = f"new Set({bars}.map(mo => Math.round(mo.getBoundingClientRect().height)))"
    assert tab.evaluate(f"[...document.querySelectorAll('math')].every(one => {heights}.size < 2)"), "bars of a norm differ"


def test_text_between_angles_and_braces_is_shown(site: Path, tab) -> None:
    show(tab, site / "reference/api/strategies.html", width=1280)
    text = tab.evaluate("document.querySelector('article').innerText")
    assert "1, 2 or inf" in text  # norm_order, whose default is 2
    show(tab, site / "reference/api/compressors.html", width=1280)
    assert "<Q_i, Q_j>" in tab.evaluate("document.querySelector('article').innerText")

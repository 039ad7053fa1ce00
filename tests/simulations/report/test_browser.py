"""The page in a real browser; skipped where there is none."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from flwr_robustcomp.simulations.report.page import chapters, render_page
from flwr_robustcomp.simulations.report.section import Section, Study
from tests.simulations.report.sections import section_of
from tests.support.browser import barriers, chromium, needs_axe, needs_browser, show

pytestmark = [
    pytest.mark.processes,
    needs_browser,
]

_LUMINANCE = """
const channel = v => (v /= 255) <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4;
const rgb = text => text.match(/[\\d.]+/g).map(Number);
const luminance = ([r, g, b]) => 0.2126 * channel(r) + 0.7152 * channel(g) + 0.0722 * channel(b);
const own = e => rgb(getComputedStyle(e).backgroundColor);
const ground = e => own(e)[3] === 0 ? ground(e.parentElement) : own(e);
const contrast = (a, b) => (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
"""


@pytest.fixture(scope="module")
def tab():
    with chromium() as page:
        yield page


@pytest.mark.parametrize(("width", "dark"), [(375, True), (1280, False)])
def test_it_opens_without_errors_and_without_the_network(tab, page: Path, width: int, dark: bool) -> None:
    log = show(tab, page, width=width, dark=dark)
    tab.evaluate("document.querySelector('.block[open]').scrollIntoView()")
    tab.wait_for_function("document.querySelectorAll('.chart.vega-embed svg').length > 0")
    assert log.complaints == []
    assert [url for url in log.requests if not url.startswith(("file:", "data:"))] == []
    assert any(url == page.as_uri() for url in log.requests)  # else nothing was listened to


@pytest.mark.parametrize("width", [375, 1280])
def test_nothing_is_wider_than_the_window(tab, page: Path, width: int) -> None:
    with tab.context.browser.new_page(is_mobile=width < 600) as window:
        show(window, page, width=width)
        window.evaluate("document.querySelectorAll('details').forEach(d => d.open = true)")
        assert window.evaluate("document.documentElement.scrollWidth") == width
        assert window.locator(".chart").count() > 10
        wide = "[...document.querySelectorAll('p, h1, h2, h3, figure, nav, details, dl')]"
        assert window.evaluate(f"{wide}.filter(e => e.getBoundingClientRect().right > innerWidth + 1).length") == 0


def test_errors_of_a_page_reach_the_log(tab) -> None:
    log = show(tab, "data:text/html,<script>console.warn('logged'); throw Error('thrown')</script>", width=1280)
    assert log.complaints == ["logged", "thrown"]


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_all_text_can_be_read(tab, page: Path, dark: bool) -> None:
    show(tab, page, width=1280, dark=dark)
    tab.evaluate("document.querySelectorAll('details').forEach(d => d.open = true)")
    faint = tab.evaluate(
        f"""(() => {{ {_LUMINANCE}
        const found = [], unseen = 'title, desc, style, script, dialog:not([open])';
        for (const e of document.querySelectorAll('body *')) {{
          if (![...e.childNodes].some(n => n.nodeType === 3 && n.data.trim()) || e.closest(unseen)) continue;
          const style = getComputedStyle(e), text = rgb(e.closest('svg') ? style.fill : style.color);
          const value = contrast(luminance(text), luminance(ground(e)));
          if (value < 4.5) found.push([e.outerHTML.slice(0, 80), value]);
        }}
        return found; }})()"""
    )
    assert faint == []
    background = tab.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (sum(map(int, background[4:-1].split(","))) < 300) is dark


@needs_axe
@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_nobody_is_shut_out(tab, page: Path, dark: bool) -> None:
    show(tab, page, width=1280, dark=dark)
    assert barriers(tab) == []
    tab.evaluate("document.querySelector('.heat button').click()")
    tab.wait_for_function("document.querySelectorAll('dialog[open] figure svg').length > 0")
    assert barriers(tab) == []


def test_a_keyboard_reaches_everything(tab, page: Path) -> None:
    show(tab, page, width=1280)
    tab.keyboard.press("Tab")
    assert tab.evaluate("document.activeElement.className") == "skip"
    assert tab.evaluate("document.activeElement.getBoundingClientRect().left") >= 0
    tab.keyboard.press("Enter")
    assert tab.evaluate("document.activeElement.id") == "main"

    tab.evaluate("document.querySelector('.block:not([open]) > summary').focus()")
    tab.keyboard.press("Enter")
    assert tab.evaluate("document.activeElement.parentElement.open") is True

    # A space on a line's box hides the line in all panels of its block.
    block = "document.querySelector('.block[open]')"
    tab.evaluate(f"{block}.scrollIntoView()")
    tab.set_viewport_size({"width": 1280, "height": 3000})  # all panels in sight
    tab.wait_for_function(
        f"{block}.querySelectorAll('.chart.vega-embed svg').length === {block}.querySelectorAll('.chart').length"
    )
    lines = f"{block}.querySelectorAll('.mark-line path').length"
    before = tab.evaluate(lines)
    tab.evaluate("document.querySelector('.block[open] .legend input').focus()")
    tab.keyboard.press(" ")
    tab.wait_for_function(f"{lines} < {before}")
    tab.keyboard.press(" ")
    tab.wait_for_function(f"{lines} === {before}")

    stops = "[...document.querySelectorAll('a, summary, input, button, select, [tabindex]')]"
    assert tab.evaluate(f"{stops}.filter(e => e.tabIndex > 0).length") == 0
    assert tab.evaluate("[...document.querySelectorAll('.scroll')].every(e => e.tabIndex === 0)") is True


def test_a_cell_tells_its_curve_and_its_configuration(tab, page: Path) -> None:
    log = show(tab, page, width=1280)
    tab.evaluate("document.querySelector('.heat button').focus()")
    tab.keyboard.press("Enter")
    tab.wait_for_function("document.querySelectorAll('dialog[open] figure svg').length > 0")
    assert tab.evaluate("document.querySelector('dialog h2').textContent").startswith("ours with l1-sign: no attack, ")
    assert "0.4" in tab.evaluate("document.querySelector('dialog dl').textContent")
    # The label of its line alone stands beside the curve.
    names = "[...document.querySelector('dialog figure').querySelectorAll('.names_marks text')].map(e => e.textContent)"
    assert tab.evaluate(names) == ["ours"]
    tab.keyboard.press("Escape")
    tab.wait_for_function("!document.querySelector('dialog').open")
    assert log.complaints == []


def test_a_dialog_shows_its_tooltip_on_top_and_back_closes_it(tab, page: Path) -> None:
    show(tab, page, width=1280)
    tab.locator(".heat button").first.click()
    tab.locator("dialog[open] figure svg").first.hover()
    tooltip = tab.locator("#vg-tooltip-element.visible")
    on_top = """e => {
        e.style.pointerEvents = 'auto';
        const box = e.getBoundingClientRect();
        return e.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2));
    }"""
    assert tooltip.evaluate(on_top)
    tab.go_back()
    assert tab.url == page.as_uri()
    tab.wait_for_function("!document.querySelector('dialog').open && !document.querySelector('.vg-tooltip.visible')")

    tab.locator(".heat button").first.click()
    tab.keyboard.press("Escape")
    tab.wait_for_function("history.state === null")  # else the next Back would do nothing


_FINALS = {("ours", "none"): 0.6, ("ours", "gaussian-noise"): 0.59, ("ours", "sign-flip"): 0.548}


def _show_section(tab, section: Section, folder: Path) -> None:
    study = Study(folder, [section], [])
    parts = [replace(part, blocks=dict.fromkeys(part.blocks, ())) for part in chapters(study, None)]  # charts are slow
    (folder / "report.html").write_text(render_page(study, parts, None), encoding="utf-8")
    show(tab, folder / "report.html", width=1280)


def test_a_card_has_the_figure_of_the_table_however_far_the_seeds_spread(tab, tmp_path: Path) -> None:
    _show_section(tab, section_of(_FINALS, wobble=0.4), tmp_path)
    assert "54.8" in tab.inner_text(".heat td[data-attack=sign-flip]")
    assert "54.8" in tab.locator(".cards li").first.inner_text()


def test_a_partial_report_names_its_seeds_and_claims_no_saving_that_there_is_not(tab, tmp_path: Path) -> None:
    whole = section_of(_FINALS | {("ours", "sign-flip"): 0.2})
    finished = [run for run in whole.runs if run.cell.scenario.seed == 1]
    for run in finished:
        run.records[1].update(bytes=480, bytes_sent=470, bytes_dense=480)
    missing = {cell: 0 for cell in whole.cells if cell.scenario.seed == 0}
    _show_section(tab, replace(whole, runs=finished, unfinished=missing), tmp_path)
    sentences = [text for text in tab.locator(".sentences p").all_text_contents() if "withstands" in text]
    verdicts = [*sentences, *tab.locator(".cards li, .heat td").all_inner_texts()]
    assert len(verdicts) == 8
    assert all("seed 1" in verdict for verdict in verdicts)
    assert "1 of 2 seeds" in tab.inner_text("main")
    assert "1.0 times" not in tab.text_content("main")


def test_the_pointer_tells_all_values_of_a_round(tab, page: Path) -> None:
    show(tab, page, width=1280)
    chart = "document.querySelector('.block[open] .chart')"
    tab.evaluate(f"{chart}.scrollIntoView({{behavior: 'instant', block: 'center'}})")
    tab.wait_for_function(f"{chart}.matches('.vega-embed:has(svg)')")
    x, y = tab.evaluate(f"(box => [box.x + box.width / 3, box.y + box.height / 3])({chart}.getBoundingClientRect())")
    tab.mouse.move(x, y)
    tab.mouse.move(x + 2, y, steps=2)
    tab.wait_for_function("document.querySelector('#vg-tooltip-element.visible') !== null")
    said = tab.evaluate("document.querySelector('#vg-tooltip-element').innerText")
    assert all(name in said for name in ("round", "ours", "fed-avg", "<vote> & co (sign)", "%"))


def test_filters_leave_what_was_chosen_and_dense_fedavg(tab, page: Path) -> None:
    log = show(tab, page, width=1280)
    shown = "[...document.querySelectorAll('.heat {}')].filter(e => e.checkVisibility()).map(e => e.textContent)"
    tab.select_option("[name=compressor]", "top-k")
    assert set(tab.evaluate(shown.format(".group"))) == {"top-k"}
    tab.select_option("[name=attack]", "shifted-labels")
    assert tab.evaluate(shown.format("thead .n")) == ["shifted-labels"]
    assert log.complaints == []


def test_without_scripts_every_topic_has_its_pictures(tab, page: Path) -> None:
    with tab.context.browser.new_page(java_script_enabled=False) as static:
        show(static, page, width=1280)
        assert static.evaluate("document.querySelectorAll('.vega-embed').length") == 0
        blocks = "[...document.querySelectorAll('.block[open]')]"
        assert static.evaluate(f"{blocks}.length") > 5
        assert static.evaluate(f"{blocks}.every(b => b.querySelector('.chart svg').getBoundingClientRect().width > 300)")
        assert static.evaluate("document.querySelector('.filters').checkVisibility()") is False

"""Playwright with the system's Chromium, so that no browser is downloaded, and axe-core's accessibility checks."""

from __future__ import annotations

import shutil
from contextlib import closing, contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest

_EXECUTABLE = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)

HAS_BROWSER = _EXECUTABLE is not None and find_spec("playwright") is not None
HAS_AXE = find_spec("axe_playwright_python") is not None

needs_browser = pytest.mark.skipif(not HAS_BROWSER, reason="needs Chromium and Playwright")
needs_axe = pytest.mark.skipif(not HAS_AXE, reason="the extra looks is not installed")


@contextmanager
def chromium():
    """Yield a Playwright page in a browser that ends with the block."""
    from playwright.sync_api import sync_playwright

    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=_EXECUTABLE, args=["--disable-gpu", "--disable-quic"])) as browser,
    ):
        page = browser.new_page()
        page.set_default_timeout(120_000)
        yield page


class PageLog:
    """A page's console messages and exceptions (``complaints``) and the URLs it requested, from now on."""

    def __init__(self, page):
        self.complaints = []
        self.requests = []
        page.on("console", lambda message: self.complaints.append(message.text))
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.on("request", lambda request: self.requests.append(request.url))


def show(page, target, *, width, dark=False):
    """Load a file or a URL at a width, in light or dark; return the `PageLog` of the visit."""
    page.set_viewport_size({"width": width, "height": 900})
    page.emulate_media(color_scheme="dark" if dark else "light")
    log = PageLog(page)
    page.goto(target.as_uri() if isinstance(target, Path) else target)
    return log


def photograph(page, picture, *, height=None):
    """Save the whole page as PNG, or the part above a height."""
    clip = None if height is None else {"x": 0, "y": 0, "width": page.viewport_size["width"], "height": height}
    page.screenshot(path=picture, full_page=True, clip=clip)


def barriers(page):
    """Return axe-core's serious and critical violations: the rule, the element, and the fix."""
    from axe_playwright_python.sync_playwright import Axe

    page.evaluate(Axe().axe_script)
    results = page.evaluate("axe.run(document, {resultTypes: ['violations'], preload: false})")
    return [
        f"{violation['id']}: {node['html'][:160]}: {node['failureSummary']}"
        for violation in results["violations"]
        if violation["impact"] in ("serious", "critical")
        for node in violation["nodes"]
    ]

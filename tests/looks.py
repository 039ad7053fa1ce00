"""Photograph the report, the live page and the site, and look for what some people could not use: `python -m tests.looks`.

Each page is photographed wide and as a phone shows it, in light and in dark. The report is printed, too. Open the pictures.
What axe-core calls serious or critical, and what a browser's console says, is listed, and ends the command with an error.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from flwr_robustcomp.wire.flower import assume_identity
from tests.docs.blocks import ROOT
from tests.observers.watch.__main__ import record
from tests.observers.watch.serving import serving
from tests.simulations.kit import until
from tests.support.browser import HAS_AXE, HAS_BROWSER, barriers, chromium, photograph, show

WIDTHS = (1200, 390)

PAGES = ("index", "guide/deploy", "reference/theory", "reference/defence", "reference/api/flwr_robustcomp")
"""Pages of the site that are photographed: one of each kind."""

_HIGHEST = 12_000
"""Pixels of a picture."""

_DRAWN = """
[...document.querySelectorAll('.chart')].every(box => !box.checkVisibility() || box.getBoundingClientRect().top > innerHeight
  || box.matches('.vega-embed:has(svg)'))
"""


def looks_of(page, name: str, url: str, out: Path) -> Iterator[str]:
    """Photograph a page four times, and yield what is wrong with it."""
    for width, dark in itertools.product(WIDTHS, (False, True)):
        log = show(page, url, width=width, dark=dark)
        if name == "watch":
            assert until(lambda: page.evaluate("document.querySelectorAll('figure svg').length") == 5)
        height = min(page.evaluate("document.documentElement.scrollHeight"), _HIGHEST)
        page.set_viewport_size({"width": width, "height": height})  # charts are drawn in sight
        assert until(lambda: page.evaluate(_DRAWN)), log.complaints
        look = f"{name.replace('/', '-')}-{width}-{'dark' if dark else 'light'}"
        photograph(page, out / f"{look}.png", height=_HIGHEST)
        yield from (f"{look}: {one}" for one in (*log.complaints, *barriers(page)))


def main() -> int:
    """Look at everything; return how the command ends."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--out", type=Path, default=ROOT / "out", help="has `demo/report.html` and `site`; gets `looks`")
    out = parser.parse_args().out.resolve()
    if not HAS_BROWSER or not HAS_AXE:
        sys.exit("needs Chromium, and the extra looks")
    looks = out / "looks"
    looks.mkdir(parents=True, exist_ok=True)
    assume_identity(1)
    with tempfile.TemporaryDirectory() as place, chromium() as page:
        record(Path(place))
        with serving(Path(place)) as server:
            urls = {"report": (out / "demo/report.html").as_uri(), "watch": server.url}
            urls |= {name: (out / f"site/{name}.html").as_uri() for name in PAGES}
            found = [one for name, url in urls.items() for one in looks_of(page, name, url, looks)]
        show(page, urls["report"], width=WIDTHS[0])
        page.pdf(path=looks / "report.pdf", print_background=True)
    print("\n".join([*found, f"{len(found)} findings; {4 * len(urls)} pictures and a PDF are in {looks}"]))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())

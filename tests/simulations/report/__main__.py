"""Photograph the top of a report, down to its table of defences: `python -m tests.simulations.report PAGE PICTURE`."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.browser import chromium, photograph, show

if __name__ == "__main__":
    report, picture = map(Path, sys.argv[1:])
    with chromium() as page:
        show(page, report.resolve(), width=1180)
        page.evaluate("document.querySelectorAll('details').forEach(details => { details.open = false })")
        below = page.evaluate("document.querySelector('details.table').getBoundingClientRect().top")
        photograph(page, picture, height=int(below))

"""Angle brackets and ampersands in docstrings reach the API reference as they were written."""

from __future__ import annotations

import runpy

import pytest

from tests.docs.blocks import ROOT

griffe = pytest.importorskip("griffe")  # of the extra docs
markdown = pytest.importorskip("markdown")


@pytest.mark.parametrize(
    ("text", "html"),
    [
        ("So <a, b> = 0.", "So &lt;a, b&gt; = 0."),
        ("`<a>` and <a, b>", "<code>&lt;a&gt;</code> and &lt;a, b&gt;"),
        ("``x/<a>&b`` and <a, b> and ``<b>``", "<code>x/&lt;a&gt;&amp;b</code> and &lt;a, b&gt; and <code>&lt;b&gt;</code>"),
        ("So:\n\n    t<T\n      <a, b>\n\nDone.", "<code>t&lt;T\n  &lt;a, b&gt;\n</code>"),
        ("So:\n\n    t<T\n\nThen <a, b>.", "<p>Then &lt;a, b&gt;.</p>"),
        ("Parameters\n----------\nx : float\n    The product <a, b>.", "The product &lt;a, b&gt;."),
    ],
)
def test_text_and_code_are_escaped_once(text: str, html: str) -> None:
    function = griffe.Function("f", docstring=griffe.Docstring(f"Summary.\n\n{text}"))
    runpy.run_path(str(ROOT / "docs/site/docstrings.py"))["Docstrings"]().on_object(obj=function)
    assert html in markdown.markdown(function.docstring.value)

"""The public names are those that the manual shows, and the manual uses no others."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator

import pytest

from tests.docs import manual
from tests.docs.blocks import PAGES, ROOT, blocks_of


def test_the_public_names_are_those_that_the_manual_shows() -> None:
    exported = manual.exported(ROOT)
    unshown = exported.keys() - manual.documented(ROOT).keys()
    assert sorted(unshown) == [], "show these in the manual, or take them out of `__all__` and the API pages"

    spelt = {path for path in manual.spelt_paths(ROOT) if not inspect.ismodule(pkgutil.resolve_name(path))}
    assert sorted(spelt - exported.keys()) == [], "the manual spells these paths, and no API page has them"

    linked = {path: pkgutil.resolve_name(path) for path in manual.linked_paths(ROOT)}
    assert sorted(path for path, value in linked.items() if value not in exported.values()) == [], "no API page has these"

    source = "\n".join(file.read_text("utf-8") for file in (ROOT / manual.PACKAGE).rglob("*.py"))
    classes = set(re.findall(r"^class (\w+)", source, re.MULTILINE))
    named = classes & {re.split(r"[.(]", span)[0] for span in manual.inline_code(ROOT)}
    assert sorted(named - {path.rpartition(".")[2] for path in exported}) == [], "no API page has these classes"


def nodes_of(page: str) -> Iterator[ast.AST]:
    """Yield the syntax of a page's Python."""
    for block in blocks_of(page):
        if block.language == "python":
            yield from ast.walk(ast.parse(block.text))


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def private_names(page: str) -> list[str]:
    """Return the names with an underscore that a page's code defines as methods, reads or sets."""
    nodes = list(nodes_of(page))
    attributes = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
    methods = [m.name for node in nodes if isinstance(node, ast.ClassDef) for m in node.body if isinstance(m, ast.FunctionDef)]
    return [name for name in attributes + methods if is_private(name)]


@pytest.mark.parametrize("page", PAGES)
def test_pages_use_nothing_private(page: str) -> None:
    assert private_names(page) == []

"""The manual names every registered component, and the current version of every codec."""

import re

import pytest
import typer.main

from flwr_robustcomp.cli import app
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.filters.rules import RULES
from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.simulations.problems import PROBLEMS
from flwr_robustcomp.strategies import Reason
from flwr_robustcomp.strategies.registry import OURS
from tests.docs.blocks import ROOT

LISTED = {
    "docs/reference/codec.md": COMPRESSORS,
    "docs/reference/strategies.md": [*FILTERS, *RULES, *OURS],
    "docs/reference/scenarios.md": [*ATTACKS, *PROBLEMS],
    "docs/reference/command-line.md": typer.main.get_command(app).list_commands(None),
    "docs/guide/troubleshooting.md": Reason,
    "docs/contributing/architecture.md": Reason,
}


@pytest.mark.parametrize("page", LISTED)
def test_a_page_names_every_component(page):
    text = (ROOT / page).read_text(encoding="utf-8")
    assert [name for name in LISTED[page] if f"`{name}`" not in text] == []


def test_codec_versions_are_current():
    text = (ROOT / "docs/reference/wire-format.md").read_text(encoding="utf-8")
    shown = re.findall(r"^\| `([\w-]+)(?:\+<codec>)?` \| (\d+) \|", text, re.MULTILINE)
    assert set(shown) == {(name, str(cls.version)) for name, cls in COMPRESSORS.items()}

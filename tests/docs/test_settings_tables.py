"""The tables of settings are those of the code, and the reference has all of them: ``make settings`` writes them."""

from __future__ import annotations

import re

import pytest

from flwr_robustcomp import ConfigurationError, NormThreshold, Settings
from scripts.settings_tables import TABLES, descriptions, written
from tests.docs.blocks import PAGES, ROOT

MARK = re.compile(r"^<!-- settings: (\S+) -->$", re.MULTILINE)
MARKED = [page for page in PAGES if MARK.search((ROOT / page).read_text(encoding="utf-8"))]


@pytest.mark.parametrize("page", MARKED)
def test_the_tables_of_a_page_are_current(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    assert text == written(text), "run `make settings`"


def test_the_reference_has_every_table() -> None:
    assert set(MARK.findall((ROOT / "docs/reference/settings.md").read_text(encoding="utf-8"))) == set(TABLES)


def test_a_parameter_is_described_by_the_last_class_that_describes_it() -> None:
    told = descriptions(NormThreshold)
    assert told["on_round"].startswith("Called with the `RoundReport`")
    assert "strategy's to set" not in told["norm_order"]


def test_a_norm_that_no_client_reports_cannot_be_asked_for() -> None:
    with pytest.raises(ConfigurationError, match=r"strategy\.norm_order is no parameter of 'robust-compressed'"):
        Settings.from_run_config({"robustcomp.strategy.norm_order": 2})
    settings = Settings.from_run_config({"robustcomp.strategy.name": "norm-threshold", "robustcomp.strategy.norm_order": 1})
    assert settings.strategy.params == {"norm_order": 1}

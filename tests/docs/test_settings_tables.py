"""The tables of settings are those of the code, and the reference has all of them: ``make settings`` writes them."""

from __future__ import annotations

import re

import pytest

from flwr_robustcomp import ConfigurationError, Settings
from scripts.settings_tables import TABLES, written
from tests.docs.blocks import ROOT


def test_the_page_has_every_table_and_is_current():
    text = (ROOT / "docs/settings.md").read_text(encoding="utf-8")
    assert set(re.findall(r"<!-- settings: (\S+) -->", text)) == set(TABLES)
    assert text == written(text), "run `make settings`"


def test_a_norm_that_no_client_reports_cannot_be_asked_for() -> None:
    with pytest.raises(ConfigurationError, match=r"strategy\.norm_order is no parameter of 'robust-compressed'"):
        Settings.from_run_config({"robustcomp.strategy.norm_order": 2})
    settings = Settings.from_run_config({"robustcomp.strategy.name": "norm-threshold", "robustcomp.strategy.norm_order": 1})
    assert settings.strategy.params == {"norm_order": 1}

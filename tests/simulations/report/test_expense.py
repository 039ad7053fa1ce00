"""What the runs cost, from the notes of each."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from flwr_robustcomp.simulations.report.page import expense
from flwr_robustcomp.simulations.report.section import Section
from flwr_robustcomp.simulations.report.study import read_study

pytestmark = pytest.mark.slow


@pytest.fixture
def section(folder: Path) -> Section:
    return read_study(folder).sections[0]


def test_what_was_not_noted_is_not_counted(section: Section) -> None:
    assert expense(replace(section, runs=[replace(run, cost={}) for run in section.runs])) is None
    half = [replace(run, cost={"seconds": 2.0} if index == 0 else {}) for index, run in enumerate(section.runs)]
    table = expense(replace(section, runs=half))
    assert table is not None
    assert "1 run took 2 s" in table.caption
    assert [row[2] for row in table.rows] == ["1"]

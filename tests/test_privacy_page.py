"""docs/privacy.md has the tables that its command writes."""

from __future__ import annotations

import re
from pathlib import Path

from benchmarks.accuracy.privacy import scenarios, tables, written

_PAGE = Path(__file__).parents[1] / "docs" / "privacy.md"


def test_the_tables_are_those_of_the_command() -> None:
    runs = {one.key: [{"round": round_, "accuracy": 0.5} for round_ in range(one.rounds + 1)] for one in scenarios()}
    page = _PAGE.read_text(encoding="utf-8")
    made = written(page, runs)
    assert all(table in made for table in tables(runs).values())
    assert made == re.sub(r"\| 0\.\d\d\b", "| 0.50", page)

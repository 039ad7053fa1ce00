"""The table of required deltas."""

from __future__ import annotations

from flwr_robustcomp.theory.table import as_markdown


def test_the_table_has_the_settings_of_the_experiments() -> None:
    lines = as_markdown().splitlines()
    assert [line.split("|")[1].strip() for line in lines[2:5]] == ["5, 7", "10, 12", "20, 22"]
    assert all(line.count("|") == 8 for line in lines if line)

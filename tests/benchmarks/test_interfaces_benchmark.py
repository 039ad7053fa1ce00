"""The benchmark of all commands and entries."""

import pytest

from benchmarks.speed import interfaces
from benchmarks.speed.interfaces import case
from flwr_robustcomp.cli import app


def test_every_command_has_a_case():
    names = [entry.name for entry in interfaces.cases()]
    assert len(set(names)) == len(names)
    assert {command.name for command in app.registered_commands} <= {name.split()[0].rstrip(",") for name in names}


def test_the_table_has_the_widest_gap_first_and_the_growth(monkeypatch):
    spent = []
    monkeypatch.setattr(case, "_clock", lambda: sum(spent))

    def costing(power):
        return lambda size, folder: lambda: spent.append(size**power)

    cases = [case.Case(name, costing(power), "floor", costing(1), 2, "nodes") for name, power in (("linear", 1), ("square", 2))]
    rows = interfaces.table(map(case.timing, cases)).rows
    assert [(row[0], *row[-2:]) for row in rows] == [("square", "20x", "100x"), ("linear", "1x", "10x")]


@pytest.mark.processes
def test_a_quick_run_measures_a_command_and_entries():
    (table,) = interfaces.measure(quick=True).tables
    assert len(table.rows) == 3

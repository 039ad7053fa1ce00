"""The summary says what the numbers say: records are written by hand here."""

from __future__ import annotations

import pytest

from flwr_robustcomp.simulations.report.curves import against_bytes, against_time
from flwr_robustcomp.simulations.report.tables import MISSING
from flwr_robustcomp.simulations.report.verdicts import Defence, judge
from flwr_robustcomp.simulations.report.words import summary
from tests.simulations.report.sections import section_of

FINALS = {
    ("ours", "none"): 0.90,
    ("ours", "gaussian-noise"): 0.89,
    ("ours", "sign-flip"): 0.60,
    ("theirs", "none"): 0.91,
    ("theirs", "gaussian-noise"): 0.30,
    ("theirs", "sign-flip"): 0.88,
}


def test_it_says_who_beats_the_first_defence_and_who_withstands() -> None:
    section = section_of(FINALS)
    lines = summary(section, judge(section))
    (beaten,) = (line for line in lines if line.startswith("Ours") and "beaten" in line)
    assert all(fact in beaten for fact in ("sign-flip", "60.00", "theirs")) and "gaussian-noise" not in beaten


def test_runs_with_a_virtual_clock_are_plotted_against_it() -> None:
    section = section_of(FINALS)
    assert not against_time(section)
    for run in section.runs:
        for record in run.records:
            record["virtual_seconds"] = record["round"] * (10.0 if run.cell.group.strategy == "ours" else 60.0)
    (block,) = against_time(section)
    assert {series.label: series.x for series in block.charts[0].series} == {"ours": [0, 10], "theirs": [0, 60]}


def test_a_difference_within_the_spread_is_no_victory() -> None:
    section = section_of(FINALS | {("ours", "sign-flip"): 0.84}, wobble=0.08)
    lines = summary(section, judge(section))
    assert not any("beaten" in line for line in lines)
    assert any(line.startswith("No attack: all defences end within each other's spread") for line in lines)


def test_errors_are_compared_by_the_orders_of_magnitude_gained() -> None:
    """From 0.1 to 1e-9 is eight: four must be kept."""
    errors = {
        ("ours", "none"): 1e-9,
        ("ours", "gaussian-noise"): 0.9e-5,
        ("ours", "sign-flip"): 1.1e-5,
        ("theirs", "none"): 2e-9,
        ("theirs", "gaussian-noise"): 0.09,
        ("theirs", "sign-flip"): 2e-9,
    }
    verdicts = judge(section_of(errors, metric="error"))
    ours, noise, flip = Defence("l1-sign", "ours"), (2, "gaussian-noise"), (2, "sign-flip")
    assert (verdicts.reference, verdicts.initial) == pytest.approx((1e-9, 0.1))
    assert verdicts.withstands(ours, noise)
    assert not verdicts.beaten(ours, noise)
    assert not verdicts.withstands(ours, flip)
    assert verdicts.beaten(ours, flip)
    assert verdicts.ranked(noise)[0][0] == ours


def test_a_run_that_diverged_is_beaten_and_last() -> None:
    section = section_of({**FINALS, ("ours", "gaussian-noise"): float("inf")})
    verdicts = judge(section)
    assert verdicts.beaten(Defence("l1-sign", "ours"), (2, "gaussian-noise"))
    assert verdicts.ranked((2, "gaussian-noise"))[-1][0].strategy == "ours"
    assert any("worst is ours, diverged" in line for line in summary(section, verdicts))


def test_a_defence_that_is_weak_anyway_neither_withstands_nor_is_beaten() -> None:
    section = section_of({**FINALS, ("theirs", "none"): 0.32, ("theirs", "gaussian-noise"): 0.30})
    verdicts = judge(section)
    theirs = Defence("l1-sign", "theirs")
    assert verdicts.withstands(theirs, (2, "gaussian-noise")) is False
    assert not verdicts.beaten(theirs, (2, "gaussian-noise"))


def test_missing_runs_have_no_verdict() -> None:
    section = section_of({key: value for key, value in FINALS.items() if key != ("ours", "sign-flip")})
    verdicts = judge(section)
    assert verdicts.withstands(Defence("l1-sign", "ours"), (2, "sign-flip")) is None
    assert not verdicts.beaten(Defence("l1-sign", "ours"), (2, "sign-flip"))


def test_traffic_is_shown_both_ways_where_it_is_known() -> None:
    section = section_of(FINALS)
    for chart in against_bytes(section)[0].charts:  # a record from before the way down was counted
        assert chart.x.label == "megabytes sent by all nodes; the way down is not recorded"
    for run in section.of(strategy="ours"):
        run.records[1].update(bytes_sent=140, bytes_dense=960)
    (block,) = against_bytes(section)
    for chart in block.charts:  # what is known of some alone cannot be compared
        assert chart.x.label == "megabytes sent by all nodes; the way down is not recorded"
    up, down = (block.table.header.index(name) for name in ("MB up", "MB down"))
    assert {(row[1], row[up], row[down]) for row in block.table.rows} == {
        ("ours", "6e-05", "0.00014"),
        ("theirs", "6e-05", MISSING),
    }
    for run in section.runs:
        run.records[1].update(bytes_sent=140, bytes_dense=960)
    for chart in against_bytes(section)[0].charts:
        assert chart.x.label == "megabytes, both ways"
        assert [point.x for point in chart.points] == pytest.approx([200e-6] * len(chart.points))

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.simulations.report.filtering import contraction, detection, found, norms
from flwr_robustcomp.simulations.scenario.suite import SuiteCell
from flwr_robustcomp.theory import needed_delta
from flwr_robustcomp.theory.coverage import cover
from tests.simulations.report.sections import CELL, run_of, section_with

LIARS = sorted(CELL.scenario.byzantine_partitions)
HONEST = next(node for node in range(10) if node not in LIARS)


def test_precision_and_recall_count_the_trimmed_and_the_rejected() -> None:
    run = run_of(
        [
            {"trimmed": [*LIARS, HONEST], "rejected": {}},
            {"trimmed": [HONEST], "rejected": {str(LIARS[0]): "wire"}},
            {"trimmed": [], "rejected": {}},
            {"trimmed": [LIARS[1]], "rejected": {}},
        ]
    )
    values = found(run)
    assert values[0][0] == pytest.approx(2 / 3) and values[0][1] == 1.0
    assert values[1] == (0.5, 0.5)
    assert math.isnan(values[2][0])
    assert values[2][1] == 0.0
    assert values[3] == (1.0, 0.5)
    (block,) = detection(section_with(run))
    assert block.table.rows == [["gaussian-noise", "ours", "100\u202f%", "25\u202f%"]]  # rounds 3 and 4


def test_who_trims_nobody_is_not_listed() -> None:
    assert detection(section_with(run_of([{"trimmed": [], "rejected": {}}] * 4))) == []


def test_norms_and_threshold_are_drawn_as_recorded() -> None:
    record = {"trimmed": LIARS, "threshold": 3.0, "norms": {"honest": [1.0, 2.0, 3.0], "byzantine": [7.0, 8.0, 9.0]}}
    (block,) = norms(section_with(run_of([record] * 4)))
    honest, byzantine, threshold = block.charts[0].series
    assert (honest.low[0], honest.mid[0], honest.high[0]) == (1.0, 2.0, 3.0)
    assert (byzantine.low[0], byzantine.mid[0], byzantine.high[0]) == (7.0, 8.0, 9.0)
    assert set(threshold.mid) == {3.0}
    assert block.charts[0].y.low < 1 < 9 < block.charts[0].y.high
    assert block.table.rows[0] == ["gaussian-noise", "1", "1", "2", "3", "7", "8", "9", "3"]


def test_delta_is_shown_where_recorded_and_with_what_theory_asks() -> None:
    record = {"trimmed": [*LIARS, HONEST]}
    assert contraction(section_with(run_of([record] * 4))) == []
    (block,) = contraction(section_with(run_of([record | {"delta": value} for value in (0.1, 0.2, 0.6, 0.7)])))
    assert [series.label for series in block.charts[0].series] == ["l1-sign", "Theorem 2 asks"]
    assert block.charts[0].series[0].mid == [0.1, 0.2, 0.6, 0.7]
    assert block.table.rows == [["gaussian-noise", "l1-sign", "0.65", "0.083", f"{needed_delta(0.2, 0.3):.2g}"]]


@pytest.mark.parametrize("error_feedback", [False, True])
@pytest.mark.parametrize("name", ["l1-sign", "qsgd"])
def test_theory_asks_in_a_report_what_it_asks_when_somebody_asks_for_advice(name: str, error_feedback: bool) -> None:
    compressor, fields = COMPRESSORS[name](), {"compressor": name, "error_feedback": error_feedback}
    cell = SuiteCell(CELL.group, CELL.scenario.varied(**fields))
    rounds = [{"trimmed": [LIARS[0], LIARS[1]], "delta": 0.5}] * 4
    (block,) = contraction(section_with(run_of(rounds, cell, projects=compressor.projects)))
    coverage = cover(compressor, None, nodes=10, byzantine=2, trim=2, theorem=2, error_feedback=error_feedback)
    assert block.table.rows[0][-1] == ("more than any" if coverage.measured >= 1 else f"{coverage.measured:.2g}")


def test_a_panel_says_of_whom_theory_asks_what() -> None:
    rounds = [{"trimmed": LIARS, "delta": 0.5}] * 4
    others = [
        SuiteCell(replace(CELL.group, compressor=name), CELL.scenario.varied(compressor=name)) for name in ("drive", "qsgd")
    ]
    runs = [run_of(rounds, projects=True), run_of(rounds, others[0], projects=True), run_of(rounds, others[1], projects=False)]
    (block,) = contraction(section_with(*runs))
    assert [series.label for series in block.charts[0].series][3:] == [
        "Theorem 2 asks of l1-sign, drive",
        "Theorem 2 asks of qsgd",
    ]

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from flwr_robustcomp.cli.report import report_command
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations.report import side_by_side
from flwr_robustcomp.simulations.report.differences import pairs
from flwr_robustcomp.simulations.report.section import Study
from tests.simulations.report.sections import section_of

pytestmark = pytest.mark.slow

FINALS: dict[tuple[str, str], float | None] = {
    ("ours", "none"): 0.90,
    ("theirs", "none"): 0.92,
    ("ours", "sign-flip"): 0.88,
    ("theirs", "sign-flip"): 0.30,
}
NAMES = ("before", "after")


def _study(finals: dict[tuple[str, str], float | None], metric: str = "accuracy") -> Study:
    return Study(Path("x"), [section_of(finals, metric=metric)], [])


def test_results_are_better_worse_or_alike() -> None:
    after = {**FINALS, ("ours", "sign-flip"): 0.70, ("theirs", "sign-flip"): 0.50, ("ours", "none"): 0.905}
    (pair,) = pairs(_study(FINALS), _study(after), NAMES)
    changes = {(row.defence, row.attack): row.change for row in pair.rows}
    assert changes == {
        ("ours", "no attack"): "alike",
        ("theirs", "no attack"): "alike",
        ("ours", "sign-flip"): "worse",
        ("theirs", "sign-flip"): "better",
    }
    assert pair.words == "T: of 4 results that both have, 1 better, 1 worse, 2 alike."


def test_a_smaller_error_is_better_and_a_run_that_diverged_is_worse() -> None:
    after = {**FINALS, ("ours", "sign-flip"): 0.01, ("theirs", "none"): float("inf")}
    (pair,) = pairs(_study(FINALS, "error"), _study(after, "error"), NAMES)
    assert [row.change for row in pair.rows if row.change != "alike"] == ["better", "worse"]


def test_what_one_folder_has_alone_is_counted() -> None:
    (pair,) = pairs(_study({**FINALS, ("theirs", "none"): None}), _study(FINALS), NAMES)
    assert (len(pair.rows), pair.alone) == (3, (0, 1))


def test_both_sides_have_the_same_axes() -> None:
    after = {key: None if value is None else value / 1000 for key, value in FINALS.items()}
    (pair,) = pairs(_study(FINALS, "error"), _study(after, "error"), NAMES)
    (block,) = pair.blocks
    assert len({chart.y for chart in block.charts}) == 1
    assert len({chart.name for chart in block.charts}) == len(block.charts) == 4


def test_comparisons_of_different_metrics_are_not_compared() -> None:
    study = _study(FINALS)
    other = replace(study, sections=[replace(study.sections[0], metric="skill")])
    assert pairs(study, other, NAMES) == []


def test_the_page_of_a_folder_beside_itself(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 1)
    (copy := tmp_path / "<copy>").mkdir()
    for file in folder.glob("*.jsonl"):
        (copy / file.name).write_bytes(file.read_bytes())
    report_command(folder, copy)
    assert "0 better, 0 worse" in capsys.readouterr().out
    text = (copy / "side-by-side.html").read_text(encoding="utf-8")
    assert "&lt;copy&gt;" in text
    assert "<copy>" not in text
    assert len(re.findall(r'<div class="chart"', text)) > 4


def test_folders_without_anything_in_common_are_one_line(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="must hold a record"):
        side_by_side(folder, tmp_path)
    with pytest.raises(ConfigurationError, match="--csv is for the report of one folder, got two"):
        report_command(folder, folder, csv=tmp_path)

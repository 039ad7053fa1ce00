"""A deployment's folder: what it holds while a run goes on, after a restart, and beside other runs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.records.curves import read_cells, read_curves
from flwr_robustcomp.observers.records.record import SkippedLine
from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.strategies import RoundReport
from tests.checkpoints.kit import NODES
from tests.observers.conftest import ROUNDS, Tape


def test_every_round_is_there_with_what_evaluations_said(tmp_path: Path, tape: Tape) -> None:
    skipped: list[SkippedLine] = []
    tape.play(Recorder(tmp_path))
    (records,) = read_curves(tmp_path, skipped.append).values()
    assert skipped == []
    assert [record["round"] for record in records] == list(range(ROUNDS + 1))
    assert [record["accuracy"] for record in records] == [t / 10 for t in range(ROUNDS + 1)]
    last = records[-1]
    assert len(last["kept_nodes"]) == last["kept"] == 7
    assert {*last["kept_nodes"], *last["trimmed"]} == {*map(int, last["arrived"])}
    assert list(last["excess"]) == [str(node) for node in last["trimmed"]] and last["excess"].popitem()[1] > 1
    assert last["seconds"].keys() == {"replies", "aggregation", "evaluation"}


def test_a_round_is_there_before_it_is_evaluated(tmp_path: Path) -> None:
    Recorder(tmp_path)(RoundReport(1, kept=(2**64 - 1,)))
    (records,) = read_curves(tmp_path).values()
    assert [record["round"] for record in records] == [0, 1]
    assert records[1]["kept_nodes"] == [2**64 - 1]


def test_a_restarted_server_goes_on_and_another_run_stands_beside(tmp_path: Path) -> None:
    first = Recorder(tmp_path, name="ward")
    for t in (1, 2, 3):
        first(RoundReport(t))
    again = Recorder(tmp_path, name="ward")
    again(RoundReport(3, kept=(5,)))  # its checkpoint was of round 2
    again(RoundReport(4))
    assert {name: len(records) for name, records in read_curves(tmp_path).items()} == {"ward": 5}
    assert read_curves(tmp_path)["ward"][3]["kept_nodes"] == [5]
    other = Recorder(tmp_path, name="ward")
    other(RoundReport(1))
    other.evaluated(0, {"accuracy": 0.1}, None)
    other(RoundReport(1))
    assert {name: len(records) for name, records in read_curves(tmp_path).items()} == {"ward": 5, "ward 2": 2, "ward 3": 2}


@pytest.mark.parametrize(
    ("metric", "given", "better", "warns"),
    [
        ("val_loss", None, "lower", False),
        ("neg_log_loss", None, "higher", False),
        ("cost", "lower", "lower", False),
        ("reward", None, "higher", True),
    ],
)
def test_the_direction_follows_the_name(tmp_path: Path, caplog, metric, given, better, warns) -> None:
    Recorder(tmp_path, metric=metric, better=given)(RoundReport(1))
    assert read_cells(tmp_path)[0].problem.better == better
    assert ("better=" in caplog.text) == warns


@pytest.mark.slow
def test_a_report_reads_it(tmp_path: Path, tape: Tape) -> None:
    tape.play(Recorder(tmp_path, name="ward 7", metric="loss", better="lower"))
    (section,) = read_study(tmp_path).sections
    assert (section.metric, section.better, len(section.runs)) == ("loss", "lower", 1)
    assert section.runs[0].cell.scenario.nodes == NODES
    assert "ward 7" in section.title
    page, (words,), _ = report(tmp_path)
    assert re.match(rf"ward 7: .*round {ROUNDS}.*partition-\d+", words)
    text = page.read_text(encoding="utf-8")
    assert "ward 7" in text and "Recorder wrote" in text and "no account of commands" not in text
    assert "gaussian-noise" not in text and "error_feedback" not in text, "settings that the record does not tell"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"name": " "}, "name .*180.*' '"),
        ({"metric": "bytes"}, "metric .*'bytes'"),
        ({"better": "more"}, "better .*'higher'.*'lower'.*'more'"),
    ],
)
def test_a_wrong_option_is_one_line(tmp_path: Path, options: dict[str, str], words: str) -> None:
    with pytest.raises(ConfigurationError, match=words):
        Recorder(tmp_path, **options)  # type: ignore[arg-type]


def test_a_folder_that_cannot_be_written_is_said_before_the_run(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigurationError, match="out must"):
        Recorder(tmp_path / "file")

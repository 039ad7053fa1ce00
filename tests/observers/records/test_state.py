"""Which rounds of a run count, and whether it goes on."""

from __future__ import annotations

import json
import math
import pickle
import shutil

import pytest
from flwr.app import MetricRecord
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flwr_robustcomp.checkpoints import roll_back
from flwr_robustcomp.checkpoints.kept import note_rollback
from flwr_robustcomp.observers import Every, Recorder
from flwr_robustcomp.observers.records.curves import simulating
from flwr_robustcomp.observers.records.state import read_runs
from flwr_robustcomp.observers.watch.answers import view_of
from flwr_robustcomp.observers.watch.server import panels_of
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.strategies import RoundReport
from flwr_robustcomp.strategies.report import RunId
from tests.checkpoints.two_lines import Killed, start, weight
from tests.support.effort import effort


def train(folder, rounds, *, checkpoints="checkpoints", dies_in=None, **options):
    def evaluate(server_round, arrays):
        if server_round == dies_in:
            raise Killed
        return MetricRecord({"accuracy": weight(arrays) / 10})

    start(folder / checkpoints, rounds, on_round=Every(Recorder(folder / "records")), evaluate=evaluate, keep=8, **options)


def states(folder):
    """Return each run's status, last and planned round, and abandoned rounds."""
    return [
        (run.status, run.round_, run.planned, [[record["round"] for record in rounds] for rounds in run.abandoned])
        for run in read_runs(folder / "records").values()
    ]


@pytest.fixture(scope="module")
def _trained(tmp_path_factory):
    train(folder := tmp_path_factory.mktemp("trained"), 4)
    return folder


@pytest.fixture
def folder(_trained, tmp_path):
    """A copy of the checkpoints and records of four rounds."""
    return shutil.copytree(_trained, tmp_path / "copy")


def test_a_rollback_names_the_site_that_it_leaves_out_at_once(folder):
    roll_back(folder / "checkpoints", 3, without=["partition-1"])
    (run,) = read_runs(folder / "records").values()
    assert "partition-1" in run.milestones[-1].sentence


def test_a_rollback_abandons_rounds_at_once_and_only_in_its_own_copy(folder, _trained):
    roll_back(folder / "checkpoints", 3)
    roll_back(folder / "checkpoints", 2)
    assert states(folder) == [("stopped", 2, 4, [[3, 4]])]
    assert states(_trained) == [("finished", 4, 4, [])]
    train(folder, 3)
    assert states(folder) == [("finished", 3, 3, [[3, 4]])]
    train(folder, 5, checkpoints="checkpoints/abandoned-1")
    assert states(folder) == [("finished", 5, 5, []), ("finished", 3, 3, [])]


def test_a_record_that_a_rollback_cannot_reach_learns_of_it_at_the_next_start(folder, caplog):
    (folder / "records").rename(folder / "away")
    roll_back(folder / "checkpoints", 2)
    assert "events.jsonl" in caplog.text and not (folder / "records").exists()
    (folder / "away").rename(folder / "records")
    train(folder, 3)
    assert states(folder) == [("finished", 3, 3, [[3, 4]])]


def test_a_rollback_in_a_record_of_format_8_is_read_alike(folder):
    roll_back(folder / "checkpoints", 2)
    train(folder, 3)
    (folder / "records/events.jsonl").unlink()
    index = folder / "records/cells.jsonl"
    index.write_text(index.read_text().replace('"format": 11', '"format": 8'))
    assert states(folder) == [("ended", 3, None, [[3, 4]])]


def test_rounds_after_the_last_checkpoint_go_when_a_run_resumes(tmp_path):
    with pytest.raises(Killed):
        train(tmp_path, 6, every=4, dies_in=3)
    assert states(tmp_path) == [("stopped", 3, 6, [])]
    with pytest.raises(Killed):
        train(tmp_path, 6, every=4, dies_in=1)
    assert states(tmp_path) == [("stopped", 1, 6, [])]


@given(st.lists(st.tuples(st.sampled_from(["start", "rollback"]), st.integers(0, 4)), max_size=7))
@example([("start", 3), ("rollback", 1), ("start", 0), ("rollback", 1), ("start", 2)])
@settings(max_examples=effort(25, 500))
def test_the_rounds_that_count_are_those_behind_the_model(tmp_path_factory, steps):
    folder = tmp_path_factory.mktemp("records")
    run, behind, is_saved = RunId("a", None), [], True
    for count, (step, rounds) in enumerate([("start", 2), *steps]):
        if step == "rollback":
            behind = behind[: max(0, len(behind) - rounds)]
            note_rollback(folder, ["."], len(behind), run.identity, f"a.{count}", ())
            run, is_saved = RunId(f"a.{count}", run.identity if is_saved else run.former), False
        else:
            recorder = Recorder(folder)
            recorder.run_started(len(behind), 99, run)
            for _ in range(rounds):
                behind.append(count)
                recorder(RoundReport(len(behind), bytes_received=count, run=run))
                is_saved = True
            recorder.close()
        (state,) = read_runs(folder).values()
        assert [record["bytes"] for record in state.records[1:]] == behind
        assert (state.status, state.line.shown_name) == ("stopped", "run")


def test_a_loop_that_tells_no_plan_runs_until_its_recorder_is_gone(tmp_path):
    recorder = Recorder(tmp_path / "records")
    recorder(RoundReport(1))
    assert states(tmp_path) == [("running", 1, None, [])]
    copy = pickle.loads(pickle.dumps(recorder))
    del recorder
    assert states(tmp_path) == [("ended", 1, None, [])]
    assert not list(tmp_path.rglob("*.lock"))
    copy(RoundReport(2))
    assert states(tmp_path) == [("running", 2, None, [])]


def test_an_unfinished_simulation_runs_while_its_command_does(tmp_path):
    (records := tmp_path / "records").mkdir()
    (records / "cells.jsonl").write_text("\n".join(json.dumps({"cell": str(t), "scenario": {"rounds": t}}) for t in (1, 2)))
    (records / "rounds.jsonl").write_text("\n".join(json.dumps({"cell": cell, "round": 1}) for cell in "12"))
    with simulating(records):
        assert [status for status, *_ in states(tmp_path)] == ["finished", "running"]
    assert [status for status, *_ in states(tmp_path)] == ["finished", "stopped"]


@pytest.mark.parametrize("diverges", [False, True])
def test_only_a_value_that_is_not_finite_is_divergence(tmp_path, diverges):
    recorder = Recorder(tmp_path)
    recorder(RoundReport(1, kept=(1,), trimmed={2: 9.0}, norms={1: 1.0, 2: 9.0}, threshold=1.0))
    recorder.evaluated(1, {"accuracy": 0.5}, 1.0)
    recorder(RoundReport(2, kept=(1,), norms={1: 1.0}))
    recorder.evaluated(2, {"accuracy": math.nan} if diverges else {}, None)
    view = view_of(Watched(tmp_path).latest)
    notes = [note for panel in panels_of(view) for note in panel.notes if "diverges" in note]
    assert (len(notes), "diverged" in view.run.progress, "50.0%" in view.run.progress) == (diverges, diverges, not diverges)

"""Scenarios that stop and go on: by an exception, by SIGKILL at the worst moments, from the command line."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from flwr_robustcomp.checkpoints import read_snapshot
from flwr_robustcomp.checkpoints.history import HISTORY_FILE
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.observers.records.record import RoundRecord, read_records
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario, run_server_app
from flwr_robustcomp.simulations.app import CLIENT_APP, server_app
from tests.checkpoints.kit import Stopped
from tests.simulations.kit import ROOT, small

SCENARIO = small(error_feedback=True, compressor={"name": "top-k", "k": 2}, rounds=6)


def _stop(scenario: Scenario, folder: Path, at: int, **options: Any) -> None:
    def observe(record: RoundRecord) -> None:
        if record["round"] == at:
            raise Stopped

    with pytest.raises(Stopped):
        run_scenario(scenario, checkpoint=folder, observe=observe, **options)


@pytest.mark.slow
def test_a_scenario_whose_nodes_keep_estimates_and_models_goes_on_too(tmp_path: Path) -> None:
    scenario = SCENARIO.varied(
        compressor={"name": "random-k", "ratio": 0.2, "unbiased": True},
        error_feedback=False,
        page_probability=0.3,
        strategy={"name": "byz-ef21", "trim": 1, "step_size": 0.3},
        problem={"name": "logistic-regression", "batch_size": 8},
        attack={"name": "sign-flip"},
    )
    _stop(scenario, tmp_path, 3)
    assert run_scenario(scenario, checkpoint=tmp_path) == run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 1, 5])
def test_a_scenario_goes_on_to_the_same_records(at: int, tmp_path: Path) -> None:
    _stop(SCENARIO, tmp_path, at)
    seen: list[RoundRecord] = []
    records = run_scenario(SCENARIO, checkpoint=tmp_path, observe=seen.append)
    assert records == run_scenario(SCENARIO)
    assert seen == records[at:]
    assert run_scenario(SCENARIO, checkpoint=tmp_path, observe=seen.append) == records
    assert seen == records[at:]


def test_a_round_that_a_private_scenario_repeats_costs_no_further_reply(tmp_path: Path) -> None:
    scenario = small(rounds=3, privacy={"name": "local", "epsilon": 50.0, "clipping_norm": 1.0})
    _stop(scenario, tmp_path, 2)
    assert run_scenario(scenario, checkpoint=tmp_path) == run_scenario(scenario)


def test_values_that_json_has_no_name_for_come_back(tmp_path: Path) -> None:
    scenario = small(rounds=6, byzantine=10, strategy={"name": "fed-avg", "step_size": 1e38}, attack="scaling")
    _stop(scenario, tmp_path, 5)
    records = run_scenario(scenario, checkpoint=tmp_path)
    assert repr(records) == repr(run_scenario(scenario))


def test_another_scenario_is_refused_in_one_line(tmp_path: Path) -> None:
    run_scenario(SCENARIO, checkpoint=tmp_path)
    other = SCENARIO.varied(seed=1)
    with pytest.raises(ConfigurationError, match="checkpoint") as caught:
        run_scenario(other, checkpoint=tmp_path)
    assert other.key in str(caught.value) and SCENARIO.key in str(caught.value) and "\n" not in str(caught.value)


_KILLED = """
import os, signal, sys, zipfile
from flwr_robustcomp.checkpoints import run
from flwr_robustcomp.simulations import Scenario, run_scenario
step, scenario, folder = sys.argv[1], Scenario.from_toml(sys.argv[2]), sys.argv[3]
def kill(record):
    if record["round"] == 3 and step == "history":  # after it, before the snapshot that counts it
        append = run.append_history
        def halved(path, mark, entries):
            if os.path.exists(path):
                append(path, mark, entries)
                os.truncate(path, mark.size + (os.path.getsize(path) - mark.size) // 2)
            os.kill(os.getpid(), signal.SIGKILL)
        run.append_history = halved
    if record["round"] == 3:
        original = zipfile.ZipFile.writestr
        def cut(self, *rest):
            original(self, *rest)
            self.fp.flush()
            os.kill(os.getpid(), signal.SIGKILL)
        zipfile.ZipFile.writestr = cut
run_scenario(scenario, checkpoint=folder, observe=kill)
"""

_TOML = """
nodes = 10
byzantine = 2
rounds = 6
error_feedback = true
compressor = { name = "top-k", k = 2 }
problem = { name = "least-squares", samples = 80, dimension = 12 }
strategy = { name = "norm-threshold", trim = 3, step_size = 0.4 }
"""


@pytest.mark.processes
@pytest.mark.parametrize("step", ["history", "write"])
def test_a_killed_server_goes_on(step: str, tmp_path: Path) -> None:
    path, folder = tmp_path / "mine.toml", tmp_path / "kept"
    path.write_text(_TOML, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-c", _KILLED, step, str(path), str(folder)], cwd=ROOT, capture_output=True, timeout=120
    )
    assert done.returncode == -signal.SIGKILL, done.stderr
    # Killed while round 3's checkpoint was being written: that of round 2 is whole, the half one lies beside it.
    assert (folder / "checkpoint.part").exists() == (step == "write")
    found = read_snapshot(folder / CHECKPOINT_FILE)
    assert found is not None and found.round_ == 2
    scenario = Scenario.from_toml(path)
    assert run_scenario(scenario, checkpoint=folder) == run_scenario(scenario)
    assert sorted(os.listdir(folder)) == [HISTORY_FILE, CHECKPOINT_FILE]


@pytest.mark.slow
def test_a_rarer_checkpoint_repeats_the_rounds_since(tmp_path: Path) -> None:
    _stop(SCENARIO, tmp_path, 5, checkpoint_every=2)
    found = read_snapshot(tmp_path / CHECKPOINT_FILE)
    assert found is not None and found.round_ == 4
    seen: list[RoundRecord] = []
    records = run_scenario(SCENARIO, checkpoint=tmp_path, checkpoint_every=4, observe=seen.append)
    assert records == run_scenario(SCENARIO) and seen == records[5:]
    found = read_snapshot(tmp_path / CHECKPOINT_FILE)
    assert found is not None and found.round_ == 6
    for every, folder, allowed in (
        (0, tmp_path, "an integer from 1"),
        (True, tmp_path, "an integer from 1"),
        (2, None, "given with checkpoint only"),
    ):
        with pytest.raises(ConfigurationError, match=f"^checkpoint_every must be {allowed}, got {every}"):
            run_scenario(SCENARIO, checkpoint=folder, checkpoint_every=every)


def test_the_server_app_keeps_its_run_where_the_run_config_says(tmp_path: Path) -> None:
    path, folder = tmp_path / "rounds.jsonl", tmp_path / "kept"
    config = SCENARIO.to_run_config() | {"record": str(path), "checkpoint": str(folder), "checkpoint-every": 5}
    _stop(SCENARIO, folder, 4)
    with InProcessGrid(CLIENT_APP, SCENARIO.nodes, run_config=config) as grid:
        run_server_app(server_app, grid)
    assert list(read_records(path)) == [record | {"format": 11} for record in run_scenario(SCENARIO)[4:]]


@pytest.mark.slow
def test_the_command_line_goes_on_and_refuses(main, tmp_path: Path) -> None:
    path, folder = tmp_path / "mine.toml", tmp_path / "kept"
    path.write_text(_TOML, encoding="utf-8")
    scenario = Scenario.from_toml(path)
    _stop(scenario, folder, 4)
    assert main("run", path, "--checkpoint", folder, "--out", "out").returncode == 0
    assert read_curves(tmp_path / "out") == {scenario.key: run_scenario(scenario)}  # the rounds before the checkpoint as well
    done = main("run", path, "--checkpoint", folder, "--out", "other", "--set", "rounds=7")
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert "error: checkpoint" in done.stderr

"""A checkpoint that release 0.2.0 wrote keeps its rounds, and goes on."""

import shutil
from pathlib import Path

import pytest

from flwr_robustcomp.checkpoints import read_snapshot
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.simulations import Scenario, run_scenario

SCENARIO = {
    "nodes": 8,
    "sampled": 6,
    "byzantine": 1,
    "rounds": 5,
    "error_feedback": True,
    "compressor": {"name": "drive"},
    "problem": {"name": "least-squares", "samples": 48, "dimension": 6},
    "strategy": {"name": "robust-compressed", "trim": 1, "step_size": 0.2},
}
ERRORS = [1.70948846, 1.47929810, 1.23319608]


def test_it_goes_on_and_forgets_the_generator_of_privacy_noise(tmp_path):
    folder, played = shutil.copytree(Path(__file__).parent / "golden/format-2", tmp_path / "run"), []
    assert "numpy" in read_snapshot(folder / CHECKPOINT_FILE).random
    records = run_scenario(Scenario.parse(SCENARIO), checkpoint=folder, observe=played.append)
    assert [record["round"] for record in played] == [3, 4, 5]
    errors = [record["error"] for record in records]
    assert errors[:3] == pytest.approx(ERRORS) and errors == sorted(errors, reverse=True)
    assert "numpy" not in read_snapshot(folder / CHECKPOINT_FILE).random

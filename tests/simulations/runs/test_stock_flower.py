"""The repository is a Flower App: stock `flwr run .` gives the curve of our own engines."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from benchmarks.harness.stock_flower import Backend, CompletedRun, LocalFlower, flwr_run
from flwr_robustcomp.observers.records.record import read_records
from flwr_robustcomp.simulations import run_scenario
from tests.simulations.kit import ROOT, digits, nothing_left_running

pytestmark = pytest.mark.processes

_TRAFFIC = ("bytes", "bytes_sent", "bytes_dense", "forms", "resent")


def _app(folder: Path) -> Path:
    """Return a copy of what makes the repository an app: `flwr run` looks at every file, those of an environment included."""
    shutil.copytree(ROOT / "flwr_robustcomp", folder / "flwr_robustcomp", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    return folder


def test_flwr_run_gives_the_curve_of_our_engines(tmp_path: Path) -> None:
    scenario = digits(
        rounds=2,
        seed=3,
        error_feedback=True,
        downlink="replica",
        problem={"name": "digits", "hidden": 256},
        strategy={"name": "norm-threshold", "trim": 3, "step_size": 1.0},
    )
    record = tmp_path / "rounds.jsonl"
    with nothing_left_running(tmp_path):
        flwr_run(
            _app(tmp_path / "app"),
            num_supernodes=scenario.nodes,
            home=tmp_path / "flwr",
            run_config={**scenario.to_run_config(), "record": str(record)},
            backend=Backend(init_num_cpus=1),
        ).check()
    lines = list(read_records(record))
    last_attempt = max(index for index, line in enumerate(lines) if line["round"] == 0)  # Ray may fail to start
    stock = lines[last_attempt:]
    ours = run_scenario(scenario)
    assert [line["round"] for line in stock] == [0, 1, 2]
    for line, expected in zip(stock, ours, strict=True):
        for name in ("loss", "accuracy"):
            assert line[name] == pytest.approx(expected[name], rel=1e-6, abs=1e-6)
    assert stock[2]["forms"] == {"replica": 10} and stock[2]["bytes_sent"] < stock[2]["bytes_dense"] / 3
    for line, expected in zip(stock[1:], ours[1:], strict=True):
        assert (line["kept"], line["rejected"], line["skipped"]) == (7, {}, None)
        assert [line[name] for name in _TRAFFIC] == [expected[name] for name in _TRAFFIC]
        assert line["threshold"] == pytest.approx(expected["threshold"], rel=1e-6)
        assert len(line["trimmed"]) == 3  # by Flower's own node ids, which differ from run to run


@pytest.mark.parametrize(
    "log",
    [
        "│ Failed to start local SuperLink within 15s. See logs at │",
        "The current node timed out during startup.",
        'File "ray/_private/node.py", line 1338, in start_head_processes',
    ],
)
def test_a_run_whose_processes_did_not_start_is_run_again(log: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logs = iter([log, "Round 1", "never asked for"])
    monkeypatch.setattr(
        LocalFlower, "_run_once", lambda *args: CompletedRun("completed", 0, 1, "", next(logs), superlink_log="", seconds=1.0)
    )
    assert flwr_run(tmp_path, num_supernodes=1, home=tmp_path / "flwr").log == "Round 1"

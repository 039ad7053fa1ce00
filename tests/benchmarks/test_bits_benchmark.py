"""The benchmark of the bits: its table, its longer rounds, custom tasks, ruined runs, and the apps set aside."""

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

from benchmarks.pretrained import bits, training
from benchmarks.pretrained.apps import APPS, append_run, read_runs
from benchmarks.pretrained.bits_table import row
from benchmarks.pretrained.tasks import Task, decaying, equal_shares
from flwr_robustcomp.errors import ConfigurationError, QuorumError


def regression(data, seed):
    model = torch.nn.Linear(8, 8)
    inputs = torch.randn(100, 8)

    def predict(rows):
        return model(inputs[rows]), inputs[rows]

    return Task(model, predict, equal_shares(80), np.arange(80, 100), decaying(0.05, 4), seed, loss=torch.nn.MSELoss())


@pytest.fixture
def run_bits(monkeypatch, tmp_path):
    monkeypatch.setattr(bits, "prepare_process", lambda: None)
    for app in ("mlp", "vae", "detection"):
        monkeypatch.setitem(training.TASKS, app, regression)
        monkeypatch.setitem(bits.SETUPS, app, bits.SETUPS[app]._replace(steps=1))

    def run(only, *options):
        bits.main(["--out", str(tmp_path / "runs"), "--seeds", "0", "--only", only, *options])
        return read_runs(tmp_path / "runs")

    return run


def test_every_app_exists():
    assert bits.SETUPS.keys() <= training.TASKS.keys() | APPS.keys()


def test_longer_rounds_keep_the_batches_and_rates(run_bits):
    steps = []
    for server in ("default", "longer-4"):
        with mock.patch.object(Task, "fit", autospec=True, side_effect=Task.fit) as fit:
            runs = run_bits(f"mlp/{server}")
        steps.append(sorted((call.args[1], call.args[3].tolist()) for call in fit.call_args_list))
    assert steps[0] == steps[1]
    assert [len(run["bytes_up"]) for run in runs] == [4, 1]
    assert runs[1]["losses"][-1] == pytest.approx(runs[0]["losses"][-1], rel=0.05)


def test_an_exception_ruins_a_run_unless_the_setup_is_wrong(run_bits, capsys):
    with mock.patch.object(Task, "evaluate", side_effect=ConfigurationError("bits")), pytest.raises(ConfigurationError):
        run_bits("mlp/default")
    with mock.patch.object(Task, "evaluate", side_effect=QuorumError("no replies")):
        (run,) = run_bits("mlp/default")
    assert "QuorumError" in run["ruined"]
    assert "1 ruined" in capsys.readouterr().out


def test_apps_set_aside_go_below_one_bit_only_on_request(run_bits):
    assert not run_bits("vae/auto")
    assert run_bits("vae/auto", "--set-aside")


def test_a_row_pairs_the_seeds():
    def run(seed, loss):
        return {"server": "longer-4", "attack": "none", "seed": seed, "losses": [10, loss], "fewer_bytes": [5, 7.5, 15]}

    line = row("app", [run(0, 5), run(1, 9)], [run(1, 6), run(0, 4)])
    assert line == "| app | longer-4 | 2 |  | 7.000 | 60.0 ± 20.0 % | +2.0000 ± 1.0000 |  | 60.0 | 40.0 | 30.0 |  |"


def test_blind_kinds_meet_the_plugin_only_on_request(run_bits):
    assert [run["server"] for run in run_bits("blind/detection")] == ["fedavg"]
    assert len(run_bits("blind/detection/default", "--set-aside")) == 2


def test_a_task_takes_its_own_steps_and_averages_its_last_scores(run_bits, monkeypatch):
    trained_rounds = [0]

    def task(data, seed):
        return replace(
            regression(data, seed),
            take_steps=lambda server_round, batches: trained_rounds.append(server_round),
            score=lambda: {"loss": 10.0 - trained_rounds[-1], "accuracy": trained_rounds[-1] / 10},
            scored_rounds=2,
        )

    monkeypatch.setitem(training.TASKS, "mlp", task)
    (run,) = run_bits("mlp/fedavg$")
    assert run["losses"] == [10, 6.5]
    assert run["accuracy"] == 35


def test_the_first_row_is_already_compared_with_fedavg(run_bits, capsys):
    default, _ = run_bits("mlp/(default|fedavg)$")
    header, _, first_row, _ = (line.split(" | ") for line in capsys.readouterr().out.splitlines())
    assert first_row[header.index("against FedAvg ± standard error")].endswith("%")
    assert default["response_rounds"] == 0


def test_a_row_gives_the_points_against_fedavg_and_the_verdicts():
    def run(seed, accuracy, **verdicts):
        case = {"server": "default", "attack": "none", "seed": seed}
        return case | {"accuracy": accuracy, "losses": [2, 1], "fewer_bytes": [15] * 4} | verdicts

    runs = [run(0, 70, broken=[1], response_rounds=3), run(1, 71, broken=[], response_rounds=0)]
    line = row("app", runs, [], [run(1, 74), run(0, 71)])
    assert "| -2.00 ± 1.00 points |" in line
    assert "broken: 1" in line and "3 of 8" in line


def test_an_unfinished_line_is_not_read(tmp_path):
    append_run(tmp_path / "runs", {"seed": 0})
    with (tmp_path / "runs").open("ab") as file:
        file.write(b'{"se')
    assert read_runs(tmp_path / "runs") == [{"seed": 0}]

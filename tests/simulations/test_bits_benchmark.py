"""The benchmark of the bits: its table, its longer rounds, ruined runs, and the apps set aside."""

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
    for app in ("mlp", "vae"):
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
    assert not run_bits("vae/(auto|bits)")
    assert run_bits("vae/bits", "--set-aside")


def test_a_row_pairs_the_seeds():
    def run(seed, loss):
        return {"server": "longer-4", "attack": "none", "seed": seed, "losses": [10, loss], "fewer_bytes": [5, 7.5, 15]}

    line = row("app", [run(0, 5), run(1, 9)], [run(1, 6), run(0, 4)])
    assert line == "| app | longer-4 | 2 |  | 7.000 | 60.0 % | +2.0000 ± 1.0000 | 60.0 | 40.0 | 30.0 |  |"


def test_an_unfinished_line_is_not_read(tmp_path):
    append_run(tmp_path / "runs", {"seed": 0})
    with (tmp_path / "runs").open("ab") as file:
        file.write(b'{"se')
    assert read_runs(tmp_path / "runs") == [{"seed": 0}]

"""ARM Linux and Windows, as far as their rules can be imitated on any system."""

import sys
import tomllib
from pathlib import Path
from unittest import mock

import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from packaging.requirements import Requirement

from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp._internal.files import replace_file
from flwr_robustcomp.clients.state.folder import Filed, hollow
from flwr_robustcomp.compressors.coding import entropy
from flwr_robustcomp.observers import MLflow
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.research.node_vectors import VectorMemory


@pytest.mark.parametrize(
    ("system", "machine", "has_wheel"),
    [("linux", "x86_64", True), ("linux", "aarch64", False), ("darwin", "arm64", True), ("win32", "AMD64", True)],
)
def test_constriction_is_required_where_it_has_a_wheel(system, machine, has_wheel):
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    (requirement,) = (Requirement(line) for line in project["dependencies"] if line.startswith("constriction"))
    assert requirement.marker.evaluate({"sys_platform": system, "platform_machine": machine}) == has_wheel


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["default", "wide levels"])
def test_a_federation_runs_without_constriction_and_the_default_needs_no_substitute(codec, monkeypatch):
    monkeypatch.setitem(sys.modules, "constriction", None)
    monkeypatch.setattr(entropy, "_warn_of_slow_coder", warning := mock.Mock())
    config = {"robustcomp.strategy.trim": 0.2}
    if codec != "default":
        config |= {"robustcomp.compressor.name": "qsgd", "robustcomp.compressor.levels": 2000}
    app = ClientApp(mods=[configured_mod])

    @app.train()
    def train(message, context):
        weights = message.content["arrays"].to_torch_state_dict()["w"]
        weights[::3] += torch.randn(20, 128, generator=torch.Generator().manual_seed(context.node_config["partition-id"]))
        reply = {"arrays": ArrayRecord({"w": weights}), "metrics": MetricRecord({"num-examples": 8})}
        return Message(RecordDict(reply), reply_to=message)

    strategy = Settings.from_run_config(config).make_strategy(fraction_evaluate=0.0)
    with InProcessGrid(app, 5, run_config=config) as grid:
        strategy.start(grid, ArrayRecord({"w": torch.zeros(60, 128)}), num_rounds=3)
    assert [len(report.kept) + len(report.trimmed) for report in strategy.reports] == [5, 5, 5]
    assert warning.called == (codec != "default")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_vectors_go_to_disk_without_reopening_a_temporary_file(dtype):
    memory, vector = VectorMemory(0), torch.arange(100, dtype=dtype)
    memory.expect(1, vector.nbytes, "vectors")
    with mock.patch.object(sys, "platform", "win32"), mock.patch("torch.from_file", side_effect=RuntimeError("in use")):
        mapped = memory.put(vector)
    assert mapped is not vector and torch.equal(mapped, vector)


def test_a_file_is_replaced_once_another_program_has_closed_it(tmp_path, monkeypatch):
    path, replace = tmp_path / "checkpoint", Path.replace
    path.write_bytes(b"old")
    sharing_violation = PermissionError(13, "in use")
    sharing_violation.winerror = 32
    monkeypatch.setattr(Path, "replace", mock.Mock(side_effect=sharing_violation))
    with mock.patch("time.sleep"), pytest.raises(PermissionError):
        replace_file(path, b"new")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]
    with mock.patch("time.sleep", lambda seconds: monkeypatch.setattr(Path, "replace", replace)):
        replace_file(path, b"new")
    assert path.read_bytes() == b"new"


@pytest.mark.parametrize(
    ("system", "name", "logged"),
    [("linux", "val/f1:macro", "val/f1:macro"), ("win32", "val/f1:macro", "val/f1_macro"), ("linux", "/a/../b", "_/a/_/b")],
)
def test_mlflow_gets_names_that_it_accepts(system, name, logged, monkeypatch):
    monkeypatch.setitem(sys.modules, "mlflow", mlflow := mock.Mock())
    with mock.patch.object(sys, "platform", system):
        MLflow("run").write(1, {name: 0.5})
    mlflow.log_metrics.assert_called_once_with({logged: 0.5}, step=1, run_id="run")


def test_a_state_file_is_not_mapped_on_windows(tmp_path):
    arrays = ArrayRecord({"residual": torch.arange(5.0)})
    filed = Filed.write(tmp_path / "state", arrays, run=1, version=1)
    with mock.patch.object(sys, "platform", "win32"):
        loaded = filed.read_from(tmp_path / "state", hollow(arrays))
    with open(tmp_path / "state", "r+b") as file:
        file.write(b"a mapping would show this")
    assert loaded["residual"].data == arrays["residual"].data

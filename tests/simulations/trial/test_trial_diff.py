"""The diff applies, and the patched app is the one that the trial measured."""

import pkgutil
import subprocess
import tomllib

import numpy as np
import pytest

from flwr_robustcomp.simulations import InProcessGrid, run_scenario, run_server_app
from flwr_robustcomp.simulations.apps.folder import read_manifest, workspace
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.simulations.trial import plan
from tests.simulations.trial.tiny_app import losses, write_app

REQUIREMENT = "flwr-robustcomp @ file:///plugin"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "old", "changes"),
    [
        ("default", False, {"\n": "\r\n", "[project]": "\ufeff[project]", "from flwr.app ": "\ufefffrom flwr.app "}),
        ("roster", False, {"ClientApp()": "ClientApp(mods=None)", "rounds = 3\n": "rounds = 3"}),
        ("sparse", False, {"ClientApp()": "é = ClientApp(mods=[lambda m, c, f: f(m, c)])", '["flwr"]': '[ # a\n "flwr"]'}),
        ("norm-threshold", False, {"FedAvg": "FedAdam", "context": "c", 'dependencies = ["flwr"]': ""}),
        ("norm-threshold", True, {}),
        ("roster", True, {"FedAvg(": "type('Mine', (FedAvg,), {})("}),
        (
            "uncompressed",
            False,
            {"[tool.flwr.app.config]\n": "[tool.flwr.app]\nconfig.", "FedAvg()": "type('M', (FedAvg,), {})()"},
        ),
        ("sparse", False, {"[tool.flwr.app.config]\nrounds = 3": "[tool.flwr.app]\nconfig = { rounds = 3 }"}),
        ("sparse", False, {"rounds = 3\n": "rounds = 3\n\n[tool.flwr.app.config.model]\nsize = 1\n\n[tool.other]\na = 1\n"}),
    ],
)
def test_the_patched_app_gives_the_trials_result(tmp_path, monkeypatch, recipe, old, changes):
    monkeypatch.setattr(plan, "_import_seconds", lambda: 0.0)
    folder = write_app(tmp_path, changes, old=old)
    trial = plan.plan({"path": str(folder)}, nodes=5, seeds=1)
    measured = run_scenario(next(cell.scenario for cell in trial.suite.cells() if cell.group.strategy == recipe))
    subprocess.run(["git", "apply"], input=trial.notes(REQUIREMENT).diffs[recipe].encode(), cwd=folder, check=True)
    assert REQUIREMENT in tomllib.loads((folder / "pyproject.toml").read_text("utf-8-sig"))["project"]["dependencies"]

    patched, manifest = workspace(FlowerApp(path=str(folder))), read_manifest(folder, {})
    with patched.fresh(), patched.entered():
        run_server_app(pkgutil.resolve_name(manifest.server), InProcessGrid(manifest.client, 5, run_config=manifest.run_config))
        by_node = [pkgutil.resolve_name("tiny.task:LOSSES")[node] for node in range(5)]
    assert np.average(by_node, weights=range(10, 15)) == pytest.approx(losses(measured)[-1], rel=1e-6)

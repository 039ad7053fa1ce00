"""The diff applies, and the patched app is the one that the trial measured."""

import pkgutil
import shutil
import subprocess
import tomllib
from pathlib import Path

import numpy as np
import pytest

from flwr_robustcomp import Settings, configured_strategy
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.simulations import InProcessGrid, run_scenario, run_server_app
from flwr_robustcomp.simulations.apps.folder import read_manifest, workspace
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.simulations.trial import plan
from flwr_robustcomp.simulations.trial.diff import app_diff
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
        ("sparse", False, {"rounds = 3\n": "rounds = 3", "\n": "\r\n"}),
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


def effective(config):
    """Return the app's own keys of a run config, and the plugin's settings however they are written."""
    own = {key: value for key, value in config.items() if not key.startswith("robustcomp.")}
    settings = Settings.from_run_config(config)
    return own, settings.strategy, settings.step, settings.make_packing(), settings.make_downlink(), settings.chosen_feedback


@pytest.mark.slow
def test_every_diff_has_the_settings_that_its_recipe_ran_with(tmp_path, monkeypatch):
    def spy(strategy, config, **options):
        measured.append({**config, **{f"robustcomp.strategy.{name}": value for name, value in options.items()}})
        return configured_strategy(strategy, config, **options)

    measured = []
    monkeypatch.setattr(plan, "_import_seconds", lambda: 0.0)
    monkeypatch.setattr("flwr_robustcomp.simulations.apps.session.configured_strategy", spy)
    folder = write_app(tmp_path / "app", {"rounds = 3": "rounds = 1"})
    trial = plan.plan({"path": str(folder)}, nodes=5, seeds=1).with_bits("default", "auto").with_bits("roster", 1)
    diffs = trial.notes(None).diffs
    assert len(diffs) == 7
    for recipe, diff in diffs.items():
        run_scenario(next(cell.scenario for cell in trial.suite.cells() if cell.group.strategy == recipe))
        patched = shutil.copytree(folder, tmp_path / recipe)
        subprocess.run(["git", "apply"], input=diff.encode(), cwd=patched, check=True)
        assert effective(read_manifest(patched, {}).run_config) == effective(measured.pop()), recipe


SOURCES = [Path("tiny/client.py"), Path("tiny/server.py")]


@pytest.mark.parametrize("tool", [["git", "apply"], ["patch", "-p1", "--fuzz=0", "--binary"]], ids=["git", "patch"])
@pytest.mark.parametrize(
    "config",
    [
        'key = "s3cret"\n',
        'key = "s3cret"',
        'key = """\ns3cret\n\n[s3cret]\n"""\n\n[tool.other]\na = 1\n',
        'key = "s3cret"\n[tool.other]\na = 1\n',
        'key = "s3cret"\n# a note\n\n[tool.flwr.app.config.db]\npassword = "s3cret"\n',
        'key = "s3cret"\n[tool.flwr.app.config.db]\npassword = "s3cret"',
    ],
)
def test_a_diff_applies_without_showing_the_run_config(tmp_path, tool, config):
    if not shutil.which(tool[0]):
        pytest.skip(f"needs {tool[0]}")
    folder = write_app(tmp_path, {"rounds = 3\n": config, "[project]": '[build-system]\nrequires = ["hatchling"]\n[project]'})
    before = read_manifest(folder, {}).run_config
    diff = app_diff(folder, SOURCES, {"robustcomp.bits": 1}, REQUIREMENT)
    assert "s3cret" not in diff
    subprocess.run(tool, input=diff.encode(), cwd=folder, check=True)
    assert read_manifest(folder, {}).run_config == before | {"robustcomp.bits": 1}
    assert flatten(tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8")))[
        "tool.hatch.metadata.allow-direct-references"
    ]


def test_there_is_no_diff_that_would_have_to_quote_a_value(tmp_path):
    folder = write_app(tmp_path, {"[tool.flwr.app.config]\nrounds = 3": "[tool.flwr.app]\nconfig = { rounds = 3 }"})
    assert "rounds = 3" not in app_diff(folder, SOURCES, {}, REQUIREMENT)
    with pytest.raises(ConfigurationError, match="values of the run config"):
        app_diff(folder, SOURCES, {"robustcomp.bits": 1}, REQUIREMENT)

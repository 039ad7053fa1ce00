"""Checkpoints, records and state folders of each release open whole, and resume with the settings that they began with."""

import pytest

from flwr_robustcomp import Checkpointed, ConfigurationError
from flwr_robustcomp.checkpoints.snapshot import read_snapshot
from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.records.curves import read_cells, read_curves
from flwr_robustcomp.observers.records.schema import FORMAT
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.records.resolved import as_begun, lost_by_checkpoint
from flwr_robustcomp.simulations.records.run_index import EARLIER_FOLDER
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.releases import stored
from tests.releases.conftest import V2, for_every

SCENARIO = Scenario.parse(stored.BASE | {"compressor": "qsgd", "rounds": 1})


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new, 1))


@pytest.mark.slow
@for_every("release")
def test_checkpoints_resume_on_their_curve_even_after_a_second_stop(release, tmp_path):
    for name, case in release.scenarios.items():
        scenario, folder, seen = Scenario.parse(case["fields"]), tmp_path / "checkpoints" / name, []
        tolerance = 0.3 if lost_by_checkpoint(as_begun(scenario, folder), folder) else 1e-5
        if name == "drive-of-zeros":  # the releases rotated the zeros too, and masked them
            tolerance = max(tolerance, 1e-3)
        if name == "replica":  # the releases rounded its changes with another codec
            tolerance = max(tolerance, 1e-2)
        stored.run_until(scenario, folder, 3)
        records = run_scenario(scenario, checkpoint=folder, observe=seen.append)
        assert [record["round"] for record in seen] == [4], name
        assert stored.curve(records)[:3] == pytest.approx(case["curve"][:3], rel=1e-5), name
        assert stored.curve(records) == pytest.approx(case["curve"], rel=tolerance), name


@pytest.mark.slow
def test_an_app_is_told_which_settings_differ_from_its_checkpoint(release, tmp_path, caplog):
    def resume(table, rounds, **settings):
        caplog.clear()
        folder = tmp_path / "app-checkpoint"
        _, reports = stored.federate(
            table, rounds=rounds, wrap=lambda inner: Checkpointed(inner, folder, settings=settings, accept=["settings.lr"])
        )
        assert [report.round_ for report in reports] == [rounds]
        return caplog.text

    table = stored.FEDERATIONS["qsgd"]
    assert ("compressor.levels = 16 (now 32)" in resume(table, 2, lr=0.1)) == (release.name == "caecbb0")
    assert "(now " not in resume(table, 3, lr=0.1)
    log = resume(table.replace("trim = 1", "trim = 0"), 4, lr=0.2)
    assert "strategy.trim = 1 (now 0)" in log and "app.lr = 0.1 (now 0.2)" in log
    assert "seed" not in read_snapshot(tmp_path / "app-checkpoint/checkpoint.npz").settings["strategy"]


@pytest.mark.slow
@pytest.mark.parametrize("lost_rounds", [0, 2, 5], ids=["finished", "stopped", "not begun"])
def test_a_comparison_runs_again_and_its_results_are_kept(release, tmp_path, lost_rounds, monkeypatch):
    # As a later release would, so that the newest one is an earlier one too.
    monkeypatch.setattr("flwr_robustcomp.simulations.records.inputs._source_digest", lambda root: "later")
    for module in ("inputs", "run_index"):
        monkeypatch.setattr(f"flwr_robustcomp.simulations.records.{module}.__version__", "99.0.0")
    out = tmp_path / "comparison"
    lines = (out / "rounds.jsonl").read_text().splitlines(keepends=True)
    (out / "rounds.jsonl").write_text("".join(lines[: len(lines) - lost_rounds]))
    before, scenarios = read_curves(out), [cell.scenario for cell in Suite.from_toml(tmp_path / "suite.toml").cells()]
    finished = []
    for _ in range(2):
        curves = run_cells(scenarios, out, finished=lambda scenario, record: finished.append(scenario))
    assert finished == scenarios and curves == run_cells(scenarios, tmp_path / "fresh")
    assert read_curves(out / EARLIER_FOLDER) == before
    study = read_study(out)
    assert not study.skipped and [len(section.runs) for section in study.sections] == [2]


def test_a_folder_of_a_later_format_is_left_alone(tmp_path):
    run_cells([SCENARIO], tmp_path)
    edit(tmp_path / "cells.jsonl", f'"format": {FORMAT}', f'"format": {FORMAT + 1}')
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(ConfigurationError, match=f"at most {FORMAT}, got {FORMAT + 1}"):
        run_cells([SCENARIO.varied(seed=1)], tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.slow
@for_every("release", V2)
def test_a_deployment_record_is_read_and_extended(release, tmp_path):
    stored.federate("", on_round=Recorder(out := tmp_path / "deployment"))
    assert [[record["accuracy"] for record in run] for run in read_curves(out).values()] == [[0.0, 0.1, 0.2]] * 2
    assert read_cells(out)[-1].format == 11
    assert not read_study(out).skipped


@for_every("release", V2)
def test_a_state_folder_keeps_its_residual_and_gets_a_format(release, tmp_path):
    folder, state = tmp_path / "state", stored.from_text(release.state["context"])
    reply = stored.answer_with_folder(folder, state, 2)
    assert reply["arrays"] == stored.from_text(release.state["reply"])["arrays"]

    (folder / "robustcomp.format-1").rename(folder / "robustcomp.format-2")
    before = sorted(folder.iterdir())
    with pytest.raises(ConfigurationError, match="format"):
        stored.answer_with_folder(folder, state, 3)
    assert sorted(folder.iterdir()) == before

"""The records of every release open whole, and never pass for results of today's rules."""

import json

import pytest

from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, read_settings
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.defaults import scenario_settings
from flwr_robustcomp.migrations.records import upgraded_notes
from flwr_robustcomp.observers.records.curves import cell_line, read_cells, read_curves
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.records.digests import PACKAGE, of_files
from flwr_robustcomp.simulations.records.resolved import as_begun, lost_by_checkpoint, resolved
from flwr_robustcomp.simulations.records.run_index import EARLIER_FOLDER
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.runs.sweep import run_cells
from tests.releases import stored
from tests.releases.conftest import RELEASES, V1, V5, unpack
from tests.support.command_line import caller

DEFENDED = Scenario.parse(stored.BASE | {"strategy": "robust-compressed", "rounds": 2})
CHAIN_OF_0_5 = "opposition+length-clipping+array-clipping+coordinate-clipping+excess+extrapolation"
TODAYS_CHAIN = resolved(DEFENDED)["strategy"]["filters"]


def lines_of(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def write_lines(path, lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def last_lines(folder):
    return {line.cell: line for line in read_cells(folder)}


def caveats_by_seed(folder):
    (section,) = read_study(folder).sections
    return {cell.scenario.seed: " ".join(texts) for cell, texts in section.caveats.items()}


def record_with_old_chain(scenario, folder):
    """Record a run whose stages and first round are not today's."""
    run_cells([scenario], folder)
    line = lines_of(folder / "cells.jsonl")[-1] | {"format": 6, "fingerprint": None, "inputs": {}}
    line["settings"]["strategy"]["filters"] = CHAIN_OF_0_5
    write_lines(folder / "cells.jsonl", [line])
    write_lines(folder / "rounds.jsonl", [record | {"kept": 1} for record in lines_of(folder / "rounds.jsonl")])


@pytest.mark.parametrize("release", RELEASES)
def test_every_stored_field_of_the_index_and_the_rounds_arrives(release, tmp_path):
    unpack(release, "stored", tmp_path)
    for folder in [tmp_path / "comparison"] if release == V1 else [tmp_path / "comparison", tmp_path / "deployment"]:
        skipped = []
        for before, line in zip(lines_of(folder / "cells.jsonl"), read_cells(folder, skipped.append), strict=True):
            assert flatten(before).items() <= flatten(line.model_dump()).items()
        rounds = {}
        for record in lines_of(folder / "rounds.jsonl"):
            rounds.setdefault(record.pop("cell"), {})[record["round"]] = record
        curves = {key: list(records.values()) for key, records in rounds.items()}
        assert curves and read_curves(folder, skipped.append) == curves and not skipped
        assert {key: run.records for key, run in Watched(folder).runs.items()} == curves


@pytest.mark.parametrize("release", RELEASES)
def test_a_report_has_every_stored_run_cost_command_and_suite(release, tmp_path):
    unpack(release, "stored", tmp_path)
    folder = tmp_path / "comparison"
    study = read_study(folder)
    (section,) = study.sections
    assert study.starts == lines_of(folder / "runs.jsonl") and not study.skipped and not section.caveats
    assert (section.metric, section.better) == ("error", "lower")
    assert {run.cell.scenario.key: run.records for run in section.runs} == read_curves(folder)
    assert [run.cost for run in section.runs] == lines_of(folder / "costs.jsonl")
    document = json.loads((folder / "suite.json").read_text())
    cells = [{"cell": cell.scenario.key, **vars(cell.group), "seed": cell.scenario.seed} for cell in section.cells]
    assert cells == document["cells"] and section.title == document["suite"]["title"]


@pytest.mark.parametrize("release", RELEASES)
def test_a_scenarios_checkpoint_loses_no_default_but_those_that_are_gone(release, tmp_path):
    unpack(release, "stored", tmp_path)
    for name, case in json.loads((tmp_path / "expected.json").read_text())["scenarios"].items():
        folder = tmp_path / "checkpoints" / name
        scenario = as_begun(Scenario.parse(case["fields"]), folder)
        assert scenario_settings(read_settings(folder / CHECKPOINT_FILE, scenario.key), scenario.model_dump()), name
        lost = lost_by_checkpoint(scenario, folder)
        assert lost.keys() <= {"strategy.filters", "compressor.legacy_draws", "downlink.model_bits"}, name
        if name == "filters" and release in RELEASES[:9]:
            assert lost["strategy.filters"] != TODAYS_CHAIN


@pytest.mark.parametrize(("release", "bucket"), [("0.1.0", 0), ("0.2.0", None)])
def test_a_checkpoint_without_settings_gets_the_defaults_of_its_release(release, bucket):
    assert scenario_settings(release, DEFENDED.varied(compressor="qsgd").model_dump())["compressor"].get("bucket") == bucket


@pytest.mark.parametrize(
    ("fields", "first_stages"),
    [
        ({"root_samples": 20}, "fl-trust"),
        ({"compressor": {"name": "by-size", "large": "drive"}}, "loose-clipping+directions"),
        ({"compressor": {"name": "by-size", "large": "arraywise"}}, "loose-clipping+profile"),
    ],
)
def test_default_filters_that_were_not_stored_are_filled_in(fields, first_stages):
    scenario = DEFENDED.varied(granularity="array", **fields)
    settings = resolved(scenario)
    settings["strategy"]["filters"] = None
    assert scenario_settings({"app": settings}, scenario.model_dump())["strategy"]["filters"].startswith(first_stages)


def test_a_run_of_an_earlier_release_starts_again_and_its_folder_is_kept(tmp_path):
    record_with_old_chain(DEFENDED, tmp_path)
    old = read_curves(tmp_path)
    assert run_cells([DEFENDED], tmp_path) == run_cells([DEFENDED], tmp_path / "fresh") != old
    assert last_lines(tmp_path)[DEFENDED.key].settings["strategy"]["filters"] == TODAYS_CHAIN and not caveats_by_seed(tmp_path)
    (run,) = read_study(tmp_path / EARLIER_FOLDER).sections[0].runs
    assert run.records == old[DEFENDED.key]


def test_a_run_of_an_earlier_release_shares_no_row_with_a_new_one(tmp_path):
    record_with_old_chain(DEFENDED, tmp_path)
    run_cells([DEFENDED.varied(strategy="fed-avg", seed=2)], tmp_path)
    assert [run.cell.scenario.seed for run in read_study(tmp_path).sections[0].runs] == [0, 2]
    assert PACKAGE in caveats_by_seed(tmp_path)[0]
    run_cells([DEFENDED.varied(seed=1)], tmp_path)
    assert [run.cell.scenario.seed for run in read_study(tmp_path).sections[0].runs] == [2, 1]


def test_a_run_that_names_a_stage_that_is_gone_is_shown_but_not_extended(tmp_path):
    record_with_old_chain(DEFENDED, tmp_path)
    named = DEFENDED.varied(strategy={"name": "robust-compressed", "filters": "bygone"})
    (line,) = lines_of(tmp_path / "cells.jsonl")
    write_lines(
        tmp_path / "cells.jsonl", [line | {"cell": named.key, "scenario": named.model_dump(), "settings": resolved(named)}]
    )
    write_lines(tmp_path / "rounds.jsonl", [record | {"cell": named.key} for record in lines_of(tmp_path / "rounds.jsonl")])
    with pytest.raises(ConfigurationError, match="bygone"):
        run_cells([named, named.varied(seed=1)], tmp_path)
    (run,) = read_study(tmp_path).sections[0].runs
    assert "bygone" in run.cell.group.strategy and len(run.records) == 3


@pytest.mark.slow
def test_a_checkpoint_with_former_stages_goes_on_with_a_warning(tmp_path, monkeypatch, capsys, caplog):
    unpack(V5, "stored", tmp_path)
    (tmp_path / "run.toml").write_text(
        'nodes = 7\nbyzantine = 1\nrounds = 4\nproblem = { name = "least-squares", samples = 70, dimension = 16 }\n'
        'strategy = { name = "robust-compressed", step_size = 0.1, trim = 2 }'
    )
    result = caller(tmp_path, monkeypatch, capsys)("run", "run.toml", "--out", "out", "--checkpoint", "checkpoints/filters")
    assert result.returncode == 0, result.stderr
    (records,) = read_curves(tmp_path / "out").values()
    expected = json.loads((tmp_path / "expected.json").read_text())["scenarios"]["filters"]["curve"]
    assert len(records) == 5 and stored.curve(records)[:3] == expected[:3]
    assert CHAIN_OF_0_5 in caplog.text + result.stderr
    assert "strategy.filters" in caveats_by_seed(tmp_path / "out")[0]


def test_data_that_format_5_could_not_see_get_a_warning():
    inputs = {"data": of_files({}).partition(":")[0], "rule.py": "0123456789abcdef"}
    line = cell_line({"format": 5, "cell": "a", "scenario": {}, "inputs": inputs})
    (warning,) = line.warnings
    assert "data" in warning and "rule.py" not in warning
    assert cell_line(line.model_dump()).warnings == [warning]


def test_a_recorded_suite_that_sets_a_field_beside_its_list_shows_the_list(tmp_path):
    unpack(V1, "stored", tmp_path)
    (start,) = lines_of(path := tmp_path / "comparison/runs.jsonl")
    start["suites"]["suite"]["base"]["compressor"] = "sign"
    write_lines(path, [start])
    (section,) = read_study(path.parent).sections
    assert section.title == "Stored" and len(section.runs) == 2


@pytest.mark.parametrize("stated", [{}, {"format": 1}])
def test_the_notes_of_a_trial_lose_only_the_values_in_their_diffs(stated):
    diff = '--- a/server.py\n x = 1\n--- a/pyproject.toml\n key = "s3cret"\n+robustcomp.bits = 1\n'
    notes = {"import_seconds": 0.5, "diffs": {"default": diff}, "caveats": {"default": "none"}}
    redacted = diff.replace('key = "s3cret"', "<hidden>")
    assert upgraded_notes(notes | stated) == notes | {"format": 2, "diffs": {"default": redacted}}
    assert upgraded_notes(notes | {"format": 2}) == notes | {"format": 2}


def test_a_sign_flip_of_0_5_goes_on_although_its_stored_factor_is_wrong():
    settings = {"app": {"attack": {"name": "sign-flip", "factor": 10.0}}}
    assert scenario_settings(settings, DEFENDED.model_dump())["attack"]["factor"] == -1.0

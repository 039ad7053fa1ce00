"""The records of every release open whole, and a folder goes on with today's stages without passing them off as its own."""

import json

import pytest

from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, read_settings
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.migrations.defaults import scenario_settings
from flwr_robustcomp.migrations.records import upgraded_notes
from flwr_robustcomp.observers.records.curves import cell_line, read_cells, read_curves
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.records.digests import of_file, of_files
from flwr_robustcomp.simulations.records.inputs import RunFiles
from flwr_robustcomp.simulations.records.resolved import lost_by_checkpoint, lost_by_run, resolved
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.runs.sweep import run_cells
from tests.releases import stored
from tests.releases.conftest import RELEASES, V1, V2, V5, unpack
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
    line = lines_of(folder / "cells.jsonl")[-1] | {"format": 6, "fingerprint": None}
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
    assert not any(map(lost_by_run, read_cells(folder)))


@pytest.mark.parametrize("release", RELEASES)
def test_a_scenarios_checkpoint_loses_no_default_but_its_stages_and_draws(release, tmp_path):
    unpack(release, "stored", tmp_path)
    for name, case in json.loads((tmp_path / "expected.json").read_text())["scenarios"].items():
        scenario, folder = Scenario.parse(case["fields"]), tmp_path / "checkpoints" / name
        assert scenario_settings(read_settings(folder / CHECKPOINT_FILE, scenario.key), scenario.model_dump()), name
        lost = lost_by_checkpoint(scenario, folder)
        assert lost.keys() <= {"strategy.filters", "compressor.legacy_draws"}, name
        if name == "filters" and release in RELEASES[:9]:
            assert lost["strategy.filters"] != TODAYS_CHAIN


@pytest.mark.parametrize(("release", "bucket"), [(V1, 0), (V2, None)])
def test_a_line_without_settings_gets_the_defaults_of_its_release(release, bucket, tmp_path):
    unpack(release, "stored", tmp_path)
    assert read_cells(tmp_path / "comparison")[0].settings["compressor"].get("bucket") == bucket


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
    line = cell_line({"format": 1, "cell": scenario.key, "scenario": scenario.model_dump(), "settings": settings})
    assert lost_by_run(line)["strategy.filters"].startswith(first_stages)


def test_a_nested_compressor_that_was_stored_by_its_name_is_no_loss():
    scenario = Scenario.parse(stored.BASE | {"compressor": {"name": "top-k", "k": 4, "values": "qsgd"}})
    assert not lost_by_run(cell_line({"cell": scenario.key, "scenario": scenario.model_dump()}))


def test_a_finished_folder_with_former_stages_stays_as_it_is_and_the_log_names_them(tmp_path, caplog):
    record_with_old_chain(DEFENDED, tmp_path)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    run_cells([DEFENDED], tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before and "length-clipping" in caplog.text


@pytest.mark.parametrize("asks_for_the_old_run", [True, False])
def test_an_added_run_has_todays_stages_and_the_old_one_is_marked(asks_for_the_old_run, tmp_path, caplog):
    record_with_old_chain(DEFENDED, tmp_path)
    old, added = read_curves(tmp_path)[DEFENDED.key], DEFENDED.varied(seed=1)
    run_cells([DEFENDED, added] if asks_for_the_old_run else [added], tmp_path)
    curves = read_curves(tmp_path)
    assert curves[DEFENDED.key] == old and stored.curve(curves[added.key]) == stored.curve(run_scenario(added))
    assert [line.settings["strategy"]["filters"] for line in last_lines(tmp_path).values()] == [CHAIN_OF_0_5, TODAYS_CHAIN]
    assert caplog.text.count(CHAIN_OF_0_5) == 1
    caveats = caveats_by_seed(tmp_path)
    assert "strategy.filters" in caveats[0] and 1 not in caveats


def test_a_stopped_run_starts_again_with_todays_stages(tmp_path, caplog):
    record_with_old_chain(DEFENDED, tmp_path)
    write_lines(tmp_path / "rounds.jsonl", lines_of(tmp_path / "rounds.jsonl")[:-1])
    assert stored.curve(run_cells([DEFENDED], tmp_path)[DEFENDED.key]) == stored.curve(run_scenario(DEFENDED))
    assert read_cells(tmp_path)[-1].settings["strategy"]["filters"] == TODAYS_CHAIN
    assert caplog.text.count(CHAIN_OF_0_5) == 1 and not caveats_by_seed(tmp_path)


def test_former_stages_are_not_taken_for_an_edit_of_the_users_files(tmp_path):
    (roster := tmp_path / "roster.csv").write_text("node,name\npartition-0,north\n")
    scenario, out = DEFENDED.varied(strategy={"name": "robust-compressed", "roster": str(roster)}), tmp_path / "out"
    record_with_old_chain(scenario, out)
    old = read_curves(out)
    assert run_cells([scenario], out) == old and "strategy.filters" in caveats_by_seed(out)[0]
    roster.write_text("node,name\npartition-0,south\n")
    assert run_cells([scenario], out) != old and not caveats_by_seed(out)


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


def test_a_pattern_of_format_6_still_has_its_digest(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "parts").mkdir()
    for name in ("b.txt", "a.txt", "c.csv"):
        (tmp_path / "parts" / name).write_text(name)
    digest = of_files({name: of_file(tmp_path / "parts" / name) for name in ("a.txt", "b.txt")})
    assert RunFiles(DEFENDED).present(["parts/*.txt"]) == {"parts/*.txt": digest}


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


def test_a_sign_flip_of_0_5_goes_on_although_its_stored_factor_is_wrong(tmp_path):
    scenario = Scenario.parse(stored.BASE | {"attack": "sign-flip", "rounds": 1})
    run_cells([scenario], tmp_path)
    index = tmp_path / "cells.jsonl"
    text = index.read_text()
    assert '"factor": -1.0' in text
    index.write_text(text.replace('"factor": -1.0', '"factor": 10.0').replace('"format": 9', '"format": 4'))
    (added,) = run_cells([scenario.varied(seed=1)], tmp_path).values()
    assert stored.curve(added) == stored.curve(run_scenario(scenario.varied(seed=1)))

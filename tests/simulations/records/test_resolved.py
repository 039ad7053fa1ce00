"""Further runs in a folder keep its defaults, and get the default filters of their own compressor."""

import json

from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.records.cell_index import read_cells
from flwr_robustcomp.simulations.records.resolved import resolved
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.strategies.robust_compressed import DEFENCE

SPARSE = {"name": "top-k", "ratio": 0.2}
WITHOUT_RANGES = DEFENCE.replace("+coordinate-limit", "")


def scenario(compressor, seed=0):
    fields = {"nodes": 5, "rounds": 1, "granularity": "array", "problem": {"name": "least-squares", "dimension": 20}}
    return Scenario.model_validate(fields | {"strategy": "robust-compressed", "compressor": compressor, "seed": seed})


def recorded_filters(folder):
    return [line.settings["strategy"]["filters"] for line in read_cells(folder) if line.scenario["seed"] == 1]


def test_further_runs_get_the_default_of_their_own_compressor(tmp_path, caplog):
    run_cells([scenario("drive"), scenario(SPARSE)], tmp_path)
    run_cells([scenario(q, 1) for q in ("drive", SPARSE, SPARSE | {"ratio": 0.1})], tmp_path)
    assert recorded_filters(tmp_path) == [DEFENCE, WITHOUT_RANGES, WITHOUT_RANGES] and not caplog.text


def test_a_nested_default_is_kept_and_one_that_is_gone_is_left_out(tmp_path, caplog):
    compressor = SPARSE | {"values": "qsgd"}
    run_cells([scenario(compressor)], tmp_path)
    line = read_cells(tmp_path)[-1].model_dump()
    line["settings"]["compressor"]["values"] |= {"levels": 2, "switched_off": False, "switched_on": True}
    (tmp_path / "cells.jsonl").write_text(json.dumps(line) + "\n")
    run_cells([scenario(compressor, 1)], tmp_path)
    old, new = ({line.cell: line for line in read_cells(tmp_path)}[scenario(compressor, seed).key] for seed in (0, 1))
    assert new.settings["compressor"]["values"] == resolved(scenario(compressor))["compressor"]["values"] | {"levels": 2}
    assert old.settings == line["settings"]
    for text in (caplog.text, " ".join(old.warnings)):
        assert "compressor.values.switched_on" in text and "switched_off" not in text

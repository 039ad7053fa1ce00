"""Recorded runs keep the default filters that they began with, which depend on the compressor."""

import json

import pytest

from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.records.cell_index import read_cells
from flwr_robustcomp.simulations.records.resolved import resolved
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.strategies.robust_compressed import DEFENCE, FORMER, RECIPE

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


@pytest.mark.parametrize(
    ("compressor", "stored", "filters"),
    [
        ("drive", RECIPE, RECIPE),
        ({"name": "by-size", "large": "drive", "small": "identity"}, None, RECIPE),
        ({"name": "by-size", "large": "arraywise", "small": "identity"}, None, FORMER),
    ],
)
def test_a_folder_keeps_the_former_default_of_each_compressor(compressor, stored, filters, tmp_path):
    assert resolved(scenario(compressor))["strategy"]["filters"] == DEFENCE
    run_cells([scenario("identity"), scenario(compressor)], tmp_path)
    lines = [json.loads(line) for line in (tmp_path / "cells.jsonl").read_text().splitlines()]
    lines[1]["settings"]["strategy"]["filters"] = stored
    (tmp_path / "cells.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    run_cells([scenario("identity", 1), scenario(compressor, 1)], tmp_path)
    assert recorded_filters(tmp_path) == [DEFENCE, filters]

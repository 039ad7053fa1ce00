"""A run records its own default filters, and a checkpoint keeps the defaults that it began with."""

import pytest

from flwr_robustcomp.defence.default import DEFENCE
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.curves import read_cells
from flwr_robustcomp.simulations import Scenario
from flwr_robustcomp.simulations.records.resolved import as_checkpointed, lost_by_checkpoint, resolved
from flwr_robustcomp.simulations.runs.sweep import run_cells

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


def checkpointed(monkeypatch, settings):
    monkeypatch.setattr("flwr_robustcomp.simulations.records.resolved.read_settings", lambda path, key: {"app": settings})


def test_a_nested_default_is_kept_and_one_that_is_gone_is_left_out(monkeypatch):
    asked = scenario(SPARSE | {"values": "qsgd"})
    settings = resolved(asked)
    settings["compressor"]["values"] |= {"levels": 2, "switched_off": False, "switched_on": True}
    checkpointed(monkeypatch, settings)
    values = resolved(as_checkpointed(asked, "folder"))["compressor"]["values"]
    assert values == resolved(asked)["compressor"]["values"] | {"levels": 2}
    assert list(lost_by_checkpoint(asked, "folder")) == ["compressor.values.switched_on"]


def test_a_checkpoint_cannot_name_code(monkeypatch):
    checkpointed(monkeypatch, {"compressor": {"name": "module:Name"}})
    with pytest.raises(ConfigurationError, match="import path"):
        as_checkpointed(scenario("drive"), "folder")

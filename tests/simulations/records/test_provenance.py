from __future__ import annotations

import importlib.metadata
from pathlib import Path

from flwr_robustcomp.observers.records.record import read_records
from flwr_robustcomp.observers.records.schema import StartLine
from flwr_robustcomp.simulations.records.provenance import RUNS_FILE, note_start, versions
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.wire.flower.versions import flower_version
from tests.simulations.kit import SMALL
from tests.support.platforms import split_command


def test_a_path_that_is_no_unicode_text_is_a_line_that_can_be_read(tmp_path: Path) -> None:
    note_start(tmp_path, ["run", b"caf\xe9.toml".decode("utf-8", "surrogateescape")])
    (start,) = read_records(tmp_path / RUNS_FILE, StartLine.check)
    assert split_command(start["command"]) == ["robustcomp", "run", r"caf\udce9.toml"]


def test_every_start_is_one_line_with_what_repeats_it(tmp_path: Path) -> None:
    base = {key: SMALL[key] for key in ("problem", "nodes", "rounds")}
    suite = Suite.model_validate({"title": "T", "base": base, "strategies": ["norm-threshold"]})
    note_start(tmp_path, ["compare", "my suite.toml", "--jobs", "2"], {"mine": suite})
    note_start(tmp_path, ["run", "scenario.toml"])
    first, second = read_records(tmp_path / RUNS_FILE)
    assert split_command(first["command"]) == ["robustcomp", "compare", "my suite.toml", "--jobs", "2"]
    assert second["command"] == "robustcomp run scenario.toml"
    assert first["versions"]["torch"] == importlib.metadata.version("torch")
    assert Suite.model_validate(first["suites"]["mine"]) == suite
    assert second["suites"] == {}
    assert first["machine"]["cores"] >= 1


def test_flower_has_a_version_under_any_name_and_a_missing_package_has_none(monkeypatch):
    flower = flower_version()

    def version(name):
        if name in ("flwr", "ray"):
            raise importlib.metadata.PackageNotFoundError(name)
        return "1.0"

    monkeypatch.setattr(importlib.metadata, "version", version)
    assert versions() == {"flwr-robustcomp": "1.0", "flwr": flower, "numpy": "1.0", "torch": "1.0"}

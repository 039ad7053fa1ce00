"""What the command line says of the folder that it writes to."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from flwr_robustcomp.observers.records.curves import ROUNDS_FILE, read_curves
from flwr_robustcomp.observers.records.record import Recorder, RecordError
from flwr_robustcomp.simulations.scenario import Scenario
from tests.simulations.bad_inputs import COMMON, HONEST
from tests.support.command_line import Main

SCENARIO = COMMON + 'rounds = 3\nstrategy = { name = "norm-threshold", trim = "byzantine+1", step_size = 0.4 }\n'
SUITE = """
title = "Tiny"
byzantine = [0, 2]
[base]
nodes = 10
rounds = 3
problem = { name = "least-squares", samples = 80, dimension = 12 }
[[strategies]]
name = "norm-threshold"
label = "ours [/red]"
trim = "byzantine+1"
"""


def _write(path: Path, text: str) -> Path:
    path.write_text(text, encoding="utf-8")
    return path


@pytest.mark.slow
def test_run_refuses_a_folder_of_another_scenario_and_writes_nothing(main: Main, tmp_path: Path) -> None:
    path = _write(tmp_path / "mine.toml", SCENARIO)
    assert main("run", path).returncode == 0
    assert main("run", path).returncode == 0  # the same again
    out = tmp_path / "out" / "mine"
    before = {file.name: file.read_bytes() for file in out.iterdir()}
    _write(path, SCENARIO.replace("0.4", "0.5"))
    done = main("run", path)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert "'out/mine'" in done.stderr and "step_size=0.4" in done.stderr
    assert {file.name: file.read_bytes() for file in out.iterdir()} == before
    assert main("run", path, "--out", tmp_path / "other").returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run", "compare"])
def test_a_full_disk_ends_a_command_with_one_line_and_status_1(
    main: Main, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    real = Recorder.__call__

    def full(self: Recorder, record: dict[str, Any]) -> None:
        if record.get("round") == 2:
            raise RecordError("disk full")
        real(self, record)

    monkeypatch.setattr(Recorder, "__call__", full)
    path = _write(tmp_path / "mine.toml", SCENARIO if command == "run" else SUITE)
    jobs = [] if command == "run" else ["--jobs", "1"]
    done = main(command, path, "--out", tmp_path / "out", *jobs)
    (line,) = (line for line in done.stderr.splitlines() if line.startswith("robustcomp: "))
    assert done.returncode == 1 and "disk full" in line and "Traceback" not in done.stderr
    assert [len(curve) for curve in read_curves(tmp_path / "out").values()] == [2]
    monkeypatch.setattr(Recorder, "__call__", real)
    assert main(command, path, "--out", tmp_path / "out", *jobs).returncode == 0
    if command == "run":
        assert len(read_curves(tmp_path / "out")[Scenario.from_toml(path).key]) == 4


@pytest.mark.slow
def test_compare_prints_names_as_they_are(main: Main, tmp_path: Path) -> None:
    """Rich reads square brackets as markup."""
    done = main("compare", _write(tmp_path / "tiny.toml", SUITE), "--out", tmp_path / "out", "--jobs", "1")
    assert done.returncode == 0
    assert done.stdout.count("ours [/red]") >= 3
    assert (tmp_path / "out" / ROUNDS_FILE).exists()


FAULTY = """
from dataclasses import dataclass

import numpy as np

from flwr_robustcomp.filters import Filter


def fail_in(place):
    if place == PLACE:
        np.linalg.inv(np.zeros((2, 3)))  # here


@dataclass(frozen=True)
class Faulty(Filter):
    name = "faulty"

    def __post_init__(self):
        fail_in("constructor")

    def left(self, m, trim):
        fail_in("left")
        return m

    def combine(self, vectors, trim):
        fail_in("combine")
        if any(frame.name == "aggregate_train" for frame in traceback.extract_stack()):
            fail_in("round")
        return np.eye(len(vectors))


fail_in("import")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "place"),
    [*(("compare", place) for place in ("import", "constructor", "left", "combine", "round")), ("run", "combine")],
)
def test_an_exception_in_a_users_filter_gives_one_line_with_its_place(main: Main, tmp_path: Path, monkeypatch, command, place):
    module = f"faulty_{command}_{place}"
    source = f"import traceback\nPLACE = {place!r}{FAULTY}"
    _write(tmp_path / f"{module}.py", source)
    monkeypatch.syspath_prepend(tmp_path)
    strategy = f'{{ name = "robust-compressed", filters = "{module}:Faulty", trim = 2 }}'
    if command == "run":
        done = main("run", _write(tmp_path / "s.toml", f"{COMMON}rounds = 2\nstrategy = {strategy}"))
    else:
        suite = f'title = "Faulty"\nstrategies = [{strategy}]\n[base]\nrounds = 2\n{HONEST}'.replace("byzantine = 0\n", "")
        done = main("compare", _write(tmp_path / "s.toml", suite), "--jobs", "1", "--quiet")
    *traceback, line = done.stderr.splitlines()
    number = source[: source.index("# here")].count("\n") + 1
    assert done.returncode != 0
    assert line.startswith("robustcomp: error:")
    assert f"{module}.py:{number}" in line
    assert "must be square" in line
    assert bool(traceback) == (place == "round")

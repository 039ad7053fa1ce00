"""The command line: what its commands print and record, and one line for each bad argument."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from rich.console import Console

from flwr_robustcomp.cli import console
from flwr_robustcomp.observers.records.curves import CELLS_FILE, ROUNDS_FILE, read_curves
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.theory.catalogue import CATALOGUE, label
from tests.simulations.bad_inputs import BAD, COMMON
from tests.simulations.kit import descendants, gone, marked, until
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
label = "ours"
trim = "byzantine+1"
step_size = 0.4
[[strategies]]
name = "fed-avg"
step_size = 0.4
"""

LONG = SUITE.replace("rounds = 3", "rounds = 100_000")


@pytest.fixture(scope="module")
def environ() -> Iterator[dict[str, str]]:
    # Ray puts Unix sockets (107 bytes at most) under its folder: pytest's own folders are too deep.
    folder = tempfile.mkdtemp(prefix="rct-", dir="/tmp")
    kept = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    yield {**kept, "RAY_TMPDIR": folder, "COLUMNS": "200", "OMP_NUM_THREADS": "1"}
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(autouse=True)
def _wide_console(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "out", Console(width=200))


def _command(arguments: Sequence[str | Path]) -> list[str]:
    return [sys.executable, "-m", "flwr_robustcomp.cli", *map(str, arguments)]


def _write(path: Path, text: str) -> Path:
    path.write_text(text, encoding="utf-8")
    return path


def _assert_one_line(done: subprocess.CompletedProcess[str], words: Sequence[str]) -> None:
    assert done.returncode == 2, done.stderr
    assert done.stdout == ""
    assert done.stderr.count("\n") == 1, done.stderr
    assert done.stderr.startswith("robustcomp: error: ")
    for word in words:
        assert word in done.stderr


def test_parts_of_the_current_folder_are_found(main: Main, tmp_path: Path) -> None:
    part = "from flwr_robustcomp import L1Sign\n\n\nclass Mine(L1Sign):\n    name = 'mine'\n"
    (tmp_path / "part_of_this_folder.py").write_text(part, encoding="utf-8")
    done = main("run", _write(tmp_path / "mine.toml", SCENARIO), "--set", "compressor='part_of_this_folder:Mine'", "--dry-run")
    assert (done.returncode, done.stderr) == (0, "") and "would run" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("case", BAD)
def test_every_bad_scenario_is_one_line_and_status_2(main: Main, tmp_path: Path, case: str) -> None:
    text, words = BAD[case]
    _assert_one_line(main("run", _write(tmp_path / "scenario.toml", text)), words)


@pytest.fixture
def files(tmp_path: Path) -> dict[str, str | Path]:
    (tmp_path / "other").mkdir()
    (tmp_path / "begun").mkdir()
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{one.getsockname()[1]}"
    return {
        "NOWHERE": tmp_path / "nowhere.toml",
        "SCENARIO": _write(tmp_path / "scenario.toml", SCENARIO),
        "SUITE": _write(tmp_path / "suite.toml", SUITE),
        "BAD": _write(tmp_path / "bad.toml", SUITE.replace("fed-avg", "hope")),
        "NAMESAKE": _write(tmp_path / "other" / "suite.toml", SUITE),
        "BEGUN": _write(tmp_path / "begun" / "rounds.jsonl", "").parent,
        "INSIDE-A-FILE": tmp_path / "scenario.toml" / "sub",
        "CLOSED": closed,
        "BOARD": tmp_path / "board",
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("run NOWHERE", ["nowhere.toml", "No such file"]),
        ("run SCENARIO --engine steam", ["engine", "inprocess, ray", "'steam'"]),
        ("run SCENARIO --workers 3", ["workers", "--engine ray", "3"]),
        ("run SCENARIO --set rouns=3", ["rouns", "did you mean 'rounds'?"]),
        ("run SCENARIO --set rounds=x", ["error: rounds must be", "integer", "'x'"]),
        ("run SCENARIO --set rounds", ["set", "KEY=VALUE", "'rounds'"]),
        ("run SCENARIO --set nodes.x=1", ["nodes.x must stand in a table", "'nodes'"]),
        ("run SCENARIO -q -v", ["quiet", "--verbose"]),
        ("run SUITE", ["suite.toml: this is a suite", "robustcomp compare"]),
        ("compare SCENARIO", ["scenario.toml: this is a scenario", "robustcomp run"]),
        ("list attaks", ["kind", "compressors", "did you mean 'attacks'?"]),
        ("run SCENARIO --ray-address CLOSED", ["ray-address", "--engine ray", "127.0.0.1"]),
        ("run SCENARIO --engine ray --ray-address CLOSED", ["ray_address", "running Ray cluster", "127.0.0.1"]),
        ("run SCENARIO --out INSIDE-A-FILE", ["out", "writable folder"]),
        ("compare NOWHERE", ["nowhere.toml", "No such file"]),
        ("compare BAD", ["bad.toml", "strategy", "'hope'", "norm-threshold"]),
        ("compare SUITE NAMESAKE", ["suites", "different names"]),
        ("compare SUITE --ray-address CLOSED", ["ray_address", "running Ray cluster", "127.0.0.1"]),
        ("compare SUITE --out INSIDE-A-FILE", ["out", "writable folder"]),
        ("compare SUITE --tensorboard BOARD", ["tensorboard", "pip install"]),
        ("run SCENARIO --tensorboard BOARD", ["tensorboard", "pip install"]),
        ("report NOWHERE", ["folder", "rounds.jsonl", "nowhere.toml"]),
        ("report INSIDE-A-FILE", ["folder", "rounds.jsonl"]),
        (f"report {'long' * 99}", ["longlong"]),
        (f"run SCENARIO --out {'long' * 99}", ["longlong"]),
        ("report BEGUN", ["folder must hold runs", "got none in", "begun"]),
        ("report . --figures gif", ["figures", "svg, pdf", "'gif'"]),
        ("reproduce figure5", ["figure", "figure1, figure2, figure3, figure4", "'figure5'"]),
        ("reproduce figure4 --data-dir NOWHERE", ["data_dir", "IDX", ".npz", "nowhere.toml"]),
        ("reproduce figure4 --byzantine 7", ["byzantine", "5, 10 or 20", "7"]),
        ("reproduce figure1 --data-dir NOWHERE", ["data-dir", "figure4 only"]),
        (
            "advise --nodes 20 --byzantine 2 --compressor by-shape",
            ["compressor must be one compressor", "'by-shape' chooses from"],
        ),
        ("advise --nodes 20 --byzantine 2 --compressor zip", ["compressor", "'zip'", "l1-sign"]),
        ("advise --nodes 20 --byzantine 2 --compressor top-k", ["k or ratio must be given", "compressor = {", "ratio = 0.05"]),
        ("advise --nodes 20 --byzantine 2 --compressor top-k --compressor-option ratio", ["KEY=VALUE", "'ratio'"]),
        ("advise --nodes 20 --byzantine 2 --compressor top-k --compressor-option ratio=[", ["TOML value", "'['"]),
        ("advise --nodes 20 --byzantine 2 --compressor top-k --compressor-option size=1", ["compressor.size", "k, ratio"]),
        ("advise --nodes 20 --byzantine 2 --compressor {ratio=0.5}", ["compressor", "must have a name"]),
        ("advise --nodes 20 --byzantine 2 --compressor sign --downlink zip", ["downlink must be", "'zip'", "drive"]),
        ("advise --nodes 20 --byzantine 2 --compressor sign --downlink by-shape", ["downlink must be one compressor"]),
        (
            "advise --nodes 20 --byzantine 2 --compressor sign --downlink-model top-k",
            ["k or ratio must be given", "downlink-model = {", "ratio = 0.05"],
        ),
        ("advise --nodes 20 --byzantine 2 --compressor l1-sign --filters zip", ["filters", "'zip'", "spectral"]),
        ("advise --nodes 20 --byzantine 2 --compressor l1-sign --rule zip", ["rule", "'zip'", "median"]),
        ("advise --nodes 20 --byzantine 12 --compressor l1-sign", ["byzantine", "nodes/2 = 10", "12"]),
        ("advise --nodes 20 --byzantine 5 --trim 4 --compressor l1-sign", ["trim", "byzantine = 5", "4"]),
        ("compressors --dimension 10", ["dimension", "100", "10"]),
    ],
)
def test_every_bad_argument_is_one_line_and_status_2(
    main: Main, files: dict[str, str | Path], line: str, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", None)  # as where it is not installed
    _assert_one_line(main(*(files.get(word, word) for word in line.split())), words)


@pytest.mark.processes
def test_a_process_of_its_own_says_the_same(environ: dict[str, str], files: dict[str, str | Path], tmp_path: Path) -> None:
    # Of all bad arguments this is where most could print beside the line: Ray's own processes and its C++.
    command = _command(["run", files["SCENARIO"], "--engine", "ray", "--ray-address", files["CLOSED"]])
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120)
    _assert_one_line(done, ["ray_address"])


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("l1-sign --trim 22", ["not covered", "0.127", "0.001", "--error-feedback", "Drive()", "26,600", "800,000", "826,600"]),
        (
            "identity --downlink l1-sign --downlink-model {name='rotated-quantizer',levels=4}",
            ["RotatedQuantizer(levels=4)", "L1Sign() 26,600 1.06 826,600 1.94", "2e+03", "30 rounds"],
        ),
        ("identity --downlink sign", ["no bound"]),
        ("identity", ["guaranteed: 1", "is covered."]),
        ("qsgd --compressor-option levels=300", ["is covered, in expectation"]),
        ('{name="top-k",ratio=0.7} --dimension 500', ["TopK(ratio=0.7)", "d = 500", "is covered."]),
        ("l1-sign --error-feedback", ["0.395"]),
        ("sign", ["guaranteed: none", "embed"]),
    ],
)
def test_advise_gives_the_verdict_and_its_figures(main: Main, line: str, words: list[str]) -> None:
    done = main("advise", "--nodes", "200", "--byzantine", "20", "--compressor", *line.split())
    printed = " ".join(done.stdout.split())  # tables are padded
    assert done.returncode == 0
    assert [word for word in words if word not in printed] == []


@pytest.mark.slow
def test_compressors_prints_the_table_and_writes_it(main: Main, tmp_path: Path) -> None:
    done = main("compressors", "--dimension", "200", "--markdown", tmp_path / "table.md")
    assert done.returncode == 0, done.stderr
    page = (tmp_path / "table.md").read_text(encoding="utf-8")
    for entry in CATALOGUE.values():
        for compressor in entry.configurations:
            assert label(compressor) in done.stdout and f"| `{label(compressor)}` |" in page

    done = main("compressors", "--dimension", "200", "--markdown", tmp_path)
    assert done.returncode == 2
    assert "error: markdown" in done.stderr and "Traceback" not in done.stderr


def test_run_prints_the_curve_and_records_it(main: Main, tmp_path: Path) -> None:
    path = _write(tmp_path / "mine.toml", SCENARIO)
    done = main("run", path)
    assert done.returncode == 0, done.stderr
    scenario = Scenario.from_toml(path)
    curves = read_curves(tmp_path / "out" / "mine")
    assert curves == {scenario.key: run_scenario(scenario)}
    (index,) = (tmp_path / "out" / "mine" / CELLS_FILE).read_text().splitlines()
    cell = json.loads(index)
    assert cell.pop("settings")["attack"]["name"] == "gaussian-noise"
    assert cell.pop("inputs").keys() >= {"the package flwr_robustcomp", "the package flwr", "the package torch"}
    assert cell == {
        "format": 11,
        "warnings": [],
        "cell": scenario.key,
        "scenario": scenario.model_dump(),
        "problem": {"metric": "error", "better": "lower", "dimension": 12},
        "guaranteed_delta": 1 / 12,
        "projects": True,
    }
    assert f"{curves[scenario.key][-1]['error']:.2e}" in done.stdout
    assert "Theorem 2" in done.stdout
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_compare_prints_tables_and_draws(main: Main, tmp_path: Path) -> None:
    path = _write(tmp_path / "tiny.toml", SUITE)
    done = main("compare", path, "--out", "here", "--jobs", "1")
    assert done.returncode == 0, done.stderr
    suite = Suite.from_toml(path)
    assert read_curves(tmp_path / "here") == {cell.scenario.key: run_scenario(cell.scenario) for cell in suite.cells()}
    assert {path.name for path in (tmp_path / "here").iterdir() if ".json" not in path.name} == {
        "report.html",
        "tables-and-figures",
    }
    sentence = json.loads((tmp_path / "here" / "tiny.json").read_text())["sentence"]
    assert sentence in done.stdout
    assert "Tiny, 10 honest nodes" in done.stdout
    assert "Tiny, 2 of 10 nodes Byzantine: gaussian-noise" in done.stdout
    assert "Traceback" not in done.stderr

    done = main("report", "here", "--csv", "tables", "--figures", "svg")
    assert done.returncode == 0, done.stderr
    assert "4 of 4" in done.stdout
    assert f"report: {Path('here') / 'report.html'}" in done.stdout
    assert f"robustcomp compare {path} --out here --jobs 1" in (tmp_path / "here" / "report.html").read_text()
    assert (tmp_path / "tables" / "tiny-heat-map.csv").exists()
    assert (tmp_path / "here" / "figures" / "tiny-heat-map.svg").exists()
    assert done.stderr == ""


@pytest.mark.processes
@pytest.mark.parametrize("jobs", ["2", "1"], ids=["ray", "inprocess"])
def test_ctrl_c_keeps_the_rounds_and_leaves_nothing_running(environ: dict[str, str], tmp_path: Path, jobs: str) -> None:
    path = _write(tmp_path / "long.toml", LONG)
    out = tmp_path / "out"
    before = descendants()
    process = subprocess.Popen(
        _command(["compare", path, "--out", out, "--jobs", jobs]),
        cwd=tmp_path,
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        # A shell starts background jobs with SIGINT ignored, and children inherit that; a terminal does not.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL) and None,
    )
    try:
        # A terminal sends SIGINT to the whole group: the driver's, which Ray's own processes belong to as far as Ray lets them.
        started = until(lambda: sum(len(curve) > 3 for curve in read_curves(out).values()) >= int(jobs), patience=300)
        children = descendants(process.pid)
        os.killpg(process.pid, signal.SIGINT)
        stdout, stderr = process.communicate(timeout=60)
    finally:
        if process.poll() is None:
            process.kill()
            process.communicate()
    assert started
    assert process.returncode == 130, stderr
    assert stdout == ""
    (line,) = (line for line in stderr.splitlines() if line.startswith("robustcomp: "))
    assert str(out / ROUNDS_FILE) in line
    assert "Traceback" not in stderr
    assert not gone(children)
    assert not gone(descendants() - before | marked(environ["RAY_TMPDIR"]))
    cells = {cell.scenario.key: cell.scenario for cell in Suite.from_toml(path).cells()}
    for key, curve in read_curves(out).items():
        few = curve[:4]
        assert [record["round"] for record in few] == [0, 1, 2, 3][: len(few)]
        assert few == run_scenario(cells[key].varied(rounds=3))[: len(few)]

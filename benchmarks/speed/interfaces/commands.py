"""The commands, each in a process of its own. The floor of one that only reads or prints is the import that it cannot avoid."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.speed.interfaces.case import Case, Prepare, Work
from benchmarks.speed.interfaces.federation import checkpointed, recorded
from flwr_robustcomp.cli.listing import KINDS
from flwr_robustcomp.simulations.comparison.compare import compare, load_suite

__all__ = ["cases"]

_ROOT = Path(__file__).parents[3]
_APP = _ROOT / "examples/apps/numpy/plain"

_SUITE = """
title = "The default, the paper's rule and FedAvg"
strategies = ["robust-compressed", {{ name = "norm-threshold", trim = 3 }}, {{ name = "fed-avg", compressor = "identity" }}]
attacks = ["gaussian-noise", "sign-flip"]
byzantine = [0, 2]
seeds = {seeds}
base = {{ nodes = 10, rounds = {rounds}, problem = {{ name = "least-squares", samples = 200, dimension = 50 }} }}
"""

_SCENARIO = (
    'nodes = 20\nbyzantine = 4\nrounds = {rounds}\nproblem = "digits"\nstrategy.trim = 5\nstrategy.name = "norm-threshold"'
)

_RUN_ALONE = """
import sys
from flwr_robustcomp.simulations import Scenario, run_scenario
run_scenario(Scenario.from_toml(sys.argv[1]))
"""

_RUNS_ALONE = """
import sys
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.simulations.scenario.suite import Suite
for cell in Suite.from_toml(sys.argv[1], {"rounds": int(sys.argv[2])}).cells():
    run_scenario(cell.scenario)
"""

_APP_ALONE = """
import sys
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.apps.run import resolve
app = {"path": sys.argv[1], "run_config": {"num-server-rounds": int(sys.argv[2])}}
run_scenario(Scenario.parse(resolve({"app": app, "nodes": 5, "strategy": "app"})))
"""

_Arguments = Callable[[int, Path], list[object]]


def cases() -> Iterator[Case]:
    """Yield a case for each command, and for each input along which it may grow."""
    flower = "import flwr", _python(lambda size, folder: ["-c", "import flwr"])
    torch = "import flwr, torch", _python(lambda size, folder: ["-c", "import flwr, torch"])
    own_help = "flower-supernode -h", _python(lambda *_: ["-c", "from flwr.supernode.cli import *; flower_supernode()", "-h"])

    yield Case("--help", _command(lambda *_: ["--help"]), *flower)
    for kind in KINDS:
        yield Case(f"list {kind}", _command(lambda *_, kind=kind: ["list", kind]), *flower)
    yield Case("doctor", _command(lambda *_: ["doctor"]), *torch)
    yield Case("new", _command(lambda *_: ["new", "my-app"]), *flower)
    yield Case("supernode -h", _command(lambda *_: ["supernode", "-h"]), *own_help)
    advise = ["advise", "--byzantine=2", "--compressor=l1-sign", "--filters=multi-krum"]
    yield Case("advise", _command(lambda size, _: [*advise, f"--nodes={size}"]), *torch, 200, "nodes")
    yield Case("compressors", _command(lambda size, _: ["compressors", f"--dimension={size}"]), *torch, 10_000, "weights")

    for name, arguments in {"watch --tui": ["watch", "--tui"], "sites": ["sites"], "roster": ["roster"]}.items():
        reading = _command(lambda size, folder, words=arguments: [*words, recorded(folder, rounds=size, weights=100)])
        yield Case(name, reading, *flower, 30, "rounds")
    deployed = _command(lambda size, folder: ["report", recorded(folder, nodes=size, rounds=10, weights=100)])
    yield Case("report of an app", deployed, *flower, 10, "nodes")
    rollback = _command(lambda size, folder: ["rollback", checkpointed(folder, weights=size)])
    yield Case("rollback", rollback, *flower, 300_000, "weights")
    export = _command(lambda size, folder: ["export", checkpointed(folder, weights=size), "model.safetensors"])
    yield Case("export", export, *flower, 300_000, "weights")

    yield Case("report", _command(lambda size, folder: ["report", _stored(size, folder)[1]]), *flower, 9, "runs")
    yield Case("compare, all stored", _command(_stored_comparison), *flower, 9, "runs")

    run = _command(lambda size, folder: ["run", _scenario(size, folder)])
    yield Case("run", run, "run_scenario", _python(lambda *given: ["-c", _RUN_ALONE, _scenario(*given)]), 10, "rounds")
    comparison = _command(lambda size, folder: ["compare", _suite(folder, rounds=size), "--jobs=1"])
    alone = _python(lambda size, folder: ["-c", _RUNS_ALONE, _suite(folder), size])
    yield Case("compare", comparison, "run_scenario", alone, 5, "rounds")
    demo = _command(lambda size, _: ["demo", f"--set=rounds={size}"])
    alone = _python(lambda size, _: ["-c", _RUNS_ALONE, _ROOT / "examples/demo.toml", size])
    yield Case("demo", demo, "run_scenario", alone, 1, "rounds")
    figure = _command(lambda size, _: ["reproduce", "figure1", "--runs=1", "--jobs=1", f"--rounds={size}"])
    yield Case("reproduce", figure, *torch, 2, "rounds")
    trial = _command(lambda size, _: ["trial", _APP, "--nodes=5", "--jobs=1", f"--run-config=num-server-rounds={size}"])
    yield Case("trial", trial, "the app once", _python(lambda size, _: ["-c", _APP_ALONE, _APP, size]), 2, "rounds")


def _python(arguments: _Arguments) -> Prepare:
    """Run Python in an empty folder."""

    def prepare(size: int, folder: Path) -> Work:
        command = [sys.executable, *map(str, arguments(size, folder))]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(_ROOT)}

        def run() -> None:
            process = subprocess.run(command, cwd=tempfile.mkdtemp(dir=folder), env=environment, capture_output=True)
            if process.returncode:
                raise RuntimeError(process.stderr.decode(errors="replace"))

        return run

    return prepare


def _command(arguments: _Arguments) -> Prepare:
    return _python(lambda size, folder: ["-m", "flwr_robustcomp.cli", *arguments(size, folder)])


def _scenario(rounds: int, folder: Path) -> Path:
    (path := folder / "scenario.toml").write_text(_SCENARIO.format(rounds=rounds), encoding="utf-8")
    return path


def _suite(folder: Path, *, seeds: int = 1, rounds: int = 5) -> Path:
    (path := folder / "suite.toml").write_text(_SUITE.format(seeds=list(range(seeds)), rounds=rounds), encoding="utf-8")
    return path


def _stored(runs: int, folder: Path) -> tuple[Path, Path]:
    """Run a suite of nine runs a seed; return its file and the folder of its records."""
    path = _suite(folder, seeds=runs // 9)
    compare({path.stem: load_suite(path)}, folder / "out", jobs=1)
    return path, folder / "out"


def _stored_comparison(runs: int, folder: Path) -> list[object]:
    path, out = _stored(runs, folder)
    return ["compare", path, "--out", out]

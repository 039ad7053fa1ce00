"""Time ResNet-18 on a SuperLink and SuperNodes, each behind a rate-limited link. Runs that --out already has are skipped.

A combination is stock Flower, or the default on flower-supernode or robustcomp supernode. FedAvg's runs set the level
of accuracy and need all rounds. The default's can be cut short with --rounds.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from statistics import fmean
from typing import Any

from huggingface_hub import hf_hub_download

from benchmarks.harness.deployment.superlink import Deployment, wait_for
from benchmarks.harness.machine import describe
from benchmarks.harness.run_config import run_config_toml
from benchmarks.harness.tcp_counter import TcpCounter
from benchmarks.harness.two_lines import Edit, edit
from benchmarks.harness.usage import Usage
from benchmarks.pretrained.apps import APPS, RESULTS, append_run, read_runs
from benchmarks.pretrained.training import FIRST_SEED
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.simulations.report.trial_results import Saving, saving
from flwr_robustcomp.simulations.trial.plan import plan

APP, NODES = APPS["resnet18"], 3
SCHEDULE = {"num-server-rounds": 8, "local-steps": 12, "min-nodes": NODES, "root-examples": 0}
_LAST, _SHORTFALL = 3, 0.01
"""The level is FedAvg's mean accuracy in so many last rounds, less so much."""

LATENCY = 0.05
"""Seconds, each way."""

RECIPES = ("fedavg", "default")
"""The app without the plugin, and with it but without a root."""

STOCK = "fedavg/flower"
COMBINATIONS = {
    STOCK: {"recipe": "fedavg", "supernode": "flower"},
    "default/flower": {"recipe": "default", "supernode": "flower"},
    "default/robustcomp": {"recipe": "default", "supernode": "robustcomp"},
}
"""The fields of each combination's runs."""

_WITHOUT_PLUGIN = (
    ("client_app.py", "from flwr_robustcomp import configured_mod\n", ""),
    ("client_app.py", "mods=[configured_mod]", ""),
    ("server_app.py", "from flwr_robustcomp import configured_strategy\n", ""),
    ("server_app.py", "    strategy = configured_strategy(strategy, config, root=root_training(config))\n", ""),
)

_COMMANDS = ("flower-superlink", "flwr-serverapp", "flower-supernode", "robustcomp", "flower-superexec", "flwr-clientapp")
_COMPLETE = re.compile(rf"aggregate_train: (?:Received {NODES} results and 0 failures|kept \d+, trimmed \d+, rejected 0 )")

_STOPWATCH = (
    ("client_app.py", "@app.train()", "app.query()(lambda message, _: Message(RecordDict(), reply_to=message))\n@app.train()"),
    ("server_app.py", "import torch\n", "import torch\nfrom benchmarks.pretrained.stopwatch import timed_start\n"),
    ("server_app.py", 'config["num-server-rounds"]', 'config["timed-rounds"]'),
    ("server_app.py", "result = ", "result = timed_start("),
    ("server_app.py", ".start(", ', config["times"], '),
)


def _copy_app(folder: Path, config: dict[str, Any], edits: Iterable[Edit]) -> Path:
    """Copy the app with another run config, and edit its code."""
    shutil.copytree(APP.folder, folder)
    edit(folder, edits)
    manifest = folder / "pyproject.toml"
    head, table, _ = manifest.read_text(encoding="utf-8").partition("[tool.flwr.app.config]\n")
    manifest.write_text(head + table + run_config_toml(config), encoding="utf-8")
    return folder


def measure(config: dict[str, Any], recipe: str, supernode: str, mbit: float) -> dict[str, Any]:
    """Run a deployment; return an idle node's bytes of memory, all bytes on a node's socket, and the rounds.

    A round has its accuracy, its seconds, the bytes of a node, and processor seconds by command.
    """
    weights = Path(hf_hub_download(config["model"], "model.safetensors")).parent  # the deployment stays on loopback
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="links-")))
        times = folder / "times.json"
        edits = (_WITHOUT_PLUGIN if recipe == "fedavg" else ()) + _STOPWATCH
        app = _copy_app(folder / "app", config | {"model": str(weights), "times": str(times)}, edits)
        deployment = stack.enter_context(Deployment(folder / "deployment"))
        links = {f"node-{index}": stack.enter_context(TcpCounter(deployment.port, mbit, LATENCY)) for index in range(NODES)}
        deployment.register(*links)
        nodes = [
            deployment.supernode(
                name, {"num-partitions": NODES, "partition-id": index}, port=link.port, home=name, kind=supernode
            )
            for index, (name, link) in enumerate(links.items())
        ]
        wait_for(lambda: all(node.connected for node in nodes), "the SuperNodes")
        usage, samples = Usage(deployment.processes, _COMMANDS), {}
        run = deployment.run(app, {"seed": config["seed"]})

        def is_over() -> bool:
            usage.look()
            traffic = {way: sum(getattr(link, way) for link in links.values()) // NODES for way in ("down", "up")}
            samples[time.monotonic()] = traffic | usage.seconds()
            return run.process.poll() is not None

        wait_for(is_over, "the run", patience=7200)
        if not times.exists() or len(_COMPLETE.findall(run.log)) != config["timed-rounds"]:
            raise RuntimeError(f"the run failed or lacks replies:\n{run.log[-3000:]}")
        socket_bytes = sum(link.down + link.up for link in links.values()) // NODES
        deployment.status()  # meanwhile the last message's process ends
        idle_bytes = deployment.memory("node-0")
        rounds = json.loads(times.read_text(encoding="utf-8"))
    ends = [record.pop("end") for record in rounds]
    totals = [{"seconds": end} | samples[max(moment for moment in samples if moment <= end)] for end in ends]
    records = [
        record | {field: round(after[field] - before[field], 2) for field in after}
        for record, (before, after) in zip(rounds[1:], itertools.pairwise(totals), strict=True)
    ]
    return {"idle_bytes": idle_bytes, "socket_bytes": socket_bytes, "rounds": records}


def estimate(data: Path, rounds: int) -> dict[str, Any]:
    """Simulate both recipes on seed 0, as `robustcomp trial` does; return its estimate of the saving, and the accuracies."""
    config = APP.run_config(data) | SCHEDULE | {"num-server-rounds": rounds}
    with tempfile.TemporaryDirectory(prefix="links-") as folder:
        app = _copy_app(Path(folder, "app"), config, _WITHOUT_PLUGIN)
        trial = plan({"path": str(app), "run_config": config}, NODES, seeds=1)
        scenarios = {cell.group.strategy: cell.scenario for cell in trial.suite.cells() if not cell.scenario.byzantine}
        dense, packed = (run_scenario(scenarios[label]) for label in ("your FedAvg", "default"))
        import_seconds = trial.notes(None).import_seconds
    return {
        "saving": asdict(saving(dense, packed, import_seconds)),
        "accuracies": [[round(record["server.accuracy"], 4) for record in run] for run in (dense, packed)],
    }


def _overhead(record: dict[str, float]) -> float:
    return record["seconds"] - record["training"] - record["testing"]


def level_of(file: Path, mbit: float) -> float:
    """Return the accuracy at which FedAvg levels off, less a point; NaN without a whole run of it.

    All of its runs count, because even two runs on one seed can end over a point apart.
    """
    runs = [run["rounds"] for run in read_runs(file, recipe="fedavg", mbit=mbit)]
    whole_runs = [rounds for rounds in runs if len(rounds) == SCHEDULE["num-server-rounds"]]
    last = [record["accuracy"] for rounds in whole_runs for record in rounds[-_LAST:]]
    return fmean(last) - _SHORTFALL if last else math.nan


def mean_curve(runs: list[dict[str, Any]]) -> list[tuple[float, float]]:
    """Return the mean seconds so far and the mean accuracy, after each round that all runs have."""
    by_round = list(zip(*(run["rounds"] for run in runs), strict=False))
    seconds = itertools.accumulate(fmean(record["seconds"] for record in records) for records in by_round)
    accuracies = [fmean(record["accuracy"] for record in records) for records in by_round]
    return list(zip(seconds, accuracies, strict=True))


def compare(file: Path, mbit: float) -> None:
    """Print when each combination's mean curve reaches the level, and when it ends."""
    level, stock_seconds = level_of(file, mbit), math.nan
    print(f"{mbit:g} Mbit/s: the level is {level:.1%}")
    for name, fields in COMBINATIONS.items():
        if not (runs := read_runs(file, **fields, mbit=mbit)):
            continue
        curve = mean_curve(runs)
        seconds = next((seconds for seconds, accuracy in curve if accuracy >= level), math.nan)
        if name == STOCK:
            stock_seconds = seconds
        end_seconds, end_accuracy = curve[-1]
        later = fmean(_overhead(record) for run in runs for record in run["rounds"][1:])
        print(
            f"  {name}, {len(runs)} seeds: there after {seconds:.0f} s, {stock_seconds / seconds:.1f} times sooner than stock; "
            f"{end_accuracy:.1%} after {end_seconds:.0f} s; a later round {later:.1f} s outside training and testing; "
            f"an idle node {fmean(run['idle_bytes'] for run in runs) / 1e6:.0f} MB"
        )


def check_trial(options: argparse.Namespace) -> None:
    """Print the seconds that the default saves on Flower's SuperNodes, beside the estimate of `robustcomp trial`."""
    trial = {"recipe": "trial", "rounds": options.rounds}
    if not read_runs(options.out, **trial):
        append_run(options.out, trial | estimate(options.data, options.rounds))
    predicted = Saving(**read_runs(options.out, **trial)[0]["saving"])
    for mbit in options.mbit:
        runs = {recipe: read_runs(options.out, recipe=recipe, supernode="flower", mbit=mbit) for recipe in RECIPES}
        seconds = {recipe: fmean(sum(map(_overhead, run["rounds"])) for run in runs[recipe]) for recipe in RECIPES}
        saved = seconds["fedavg"] - seconds["default"]
        print(f"{mbit:g} Mbit/s, equal rounds: {saved:.0f} s saved; the trial estimates {predicted.seconds(mbit):.0f} s")


def show(run: dict[str, Any]) -> None:
    """Print where a run's time went."""
    rounds = run["rounds"]
    total = {field: sum(record[field] for record in rounds) for field in rounds[0].keys() - {"empty"}}
    transfer = 8 * (total["down"] + total["up"]) / (run["mbit"] * 1e6)
    print(f"{run['recipe']}/{run['supernode']} at {run['mbit']:g} Mbit/s, seed {run['seed']}")
    print(
        f"  {len(rounds)} rounds, {rounds[-1]['accuracy']:.1%}: {total['seconds']:.0f} s, "
        f"{_overhead(total):.0f} s outside training and testing, {transfer:.0f} s of these on the link"
    )
    later = {field: fmean(record[field] for record in rounds[1:] if field in record) for field in rounds[0]}
    reported = f", {later['reported'] / 1e6:.2f} MB reported" if "reported" in later else ""
    megabytes = (later["down"] + later["up"]) / 1e6
    print(f"  a later round: {_overhead(later):.1f} s outside training and testing, {megabytes:.2f} MB on a socket{reported}")
    if "empty" in later:
        print(f"  an exchange of empty messages: {later['empty']:.1f} s")
    print("  processor seconds a round:", ", ".join(f"{name} {total[name] / len(rounds):.1f}" for name in _COMMANDS))


def main() -> None:
    """Measure the missing runs and print all."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.links", description=__doc__)
    parser.add_argument("--data", type=Path, default=Path("data"), help="holds the folder fashion-mnist")
    parser.add_argument("--out", type=Path, default=RESULTS / "links.jsonl")
    parser.add_argument("--mbit", type=float, nargs="+", default=[10], help="of each node, in each direction")
    parser.add_argument("--seeds", type=int, nargs="+", default=range(FIRST_SEED, FIRST_SEED + 3))
    parser.add_argument("--rounds", type=int, default=SCHEDULE["num-server-rounds"], help="stop the schedule early")
    parser.add_argument("--only", nargs="+", choices=COMBINATIONS, default=COMBINATIONS, help="the combinations to run")
    parser.add_argument("--trial", action="store_true", help="also check the estimate of robustcomp trial")
    options = parser.parse_args()
    if not 2 <= options.rounds <= SCHEDULE["num-server-rounds"]:
        parser.error(f"--rounds must be from 2 to {SCHEDULE['num-server-rounds']}, got {options.rounds}")
    if options.trial and not {STOCK, "default/flower"} <= set(options.only):
        parser.error(f"--only must include {STOCK} and default/flower for --trial, got {' '.join(options.only)}")
    chosen = [fields for name, fields in COMBINATIONS.items() if name in options.only]
    for seed, mbit, fields in itertools.product(options.seeds, options.mbit, chosen):
        case = fields | {"mbit": mbit, "seed": seed}
        if not read_runs(options.out, **case):
            config = APP.run_config(options.data) | SCHEDULE | {"seed": seed, "timed-rounds": options.rounds}
            machine = {"machine": describe(), "load": round(os.getloadavg()[0], 1)}
            append_run(options.out, case | machine | measure(config, **fields, mbit=mbit))
        show(read_runs(options.out, **case)[0])
    for mbit in options.mbit:
        compare(options.out, mbit)
    if options.trial:
        check_trial(options)


if __name__ == "__main__":
    main()

"""Accuracy and traffic of the default beside FedAvg, on paired seeds. Runs that --out already has are skipped."""

from __future__ import annotations

import argparse
import gc
import logging
import math
import re
import sys
from pathlib import Path
from statistics import fmean, stdev
from typing import Any
from unittest import mock

import torch
from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from benchmarks.pretrained.apps import APPS, RESULTS, append_run, read_runs, table_of
from benchmarks.pretrained.tasks import TASKS
from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp.clients import Scaling
from flwr_robustcomp.simulations import InProcessGrid

NODES = 5
FIRST_SEED = 100
"""Tuning uses the seeds below."""

SEEDS = {"resnet18": 16, "minilm": 4, "lora": 4, "transformer": 5, "cnn": 20}
CASES = {
    **{(app, recipe, 1): seeds for app, seeds in SEEDS.items() for recipe in ("fedavg", "default")},
    ("resnet18", "default", -3): 3,
}
"""The number of seeds by app, recipe, and the factor by which node 0 multiplies its update. -3 passes the length screen."""


def measure(data: Path, app: str, recipe: str, factor: int, seed: int) -> dict[str, Any]:
    """Train in this process; return each round's accuracy, and how many times fewer bytes travelled in both directions."""
    config = APPS[app].run_config(data, recipe) | {"seed": seed, "min-nodes": NODES} if app in APPS else table_of(recipe)
    make_strategy = FedAvg if recipe == "fedavg" else Settings.from_run_config(config).make_strategy
    mods: list[Any] = [] if recipe == "fedavg" else [configured_mod]
    client_app = ClientApp(mods=mods if factor == 1 else [*mods, Scaling(factor, partitions=[0])])
    strategy, results = make_strategy(fraction_evaluate=0.0), []
    if app in APPS:
        server = APPS[app].module("server_app")
        client_app.train()(APPS[app].module("client_app").train)
        recording = mock.Mock(start=lambda **arguments: results.append(strategy.start(**arguments)) or results[0])
        with InProcessGrid(client_app, NODES, run_config=config) as grid, mock.patch.object(server, "FedAvg") as stock:
            stock.return_value = recording
            server.main(grid, Context(grid.run.run_id, 0, {}, RecordDict(), config))
    else:
        torch.manual_seed(seed)
        task = TASKS[app](data, seed)
        client_app.train()(task.train)
        with InProcessGrid(client_app, len(task.shares), run_config=config) as grid:
            results.append(strategy.start(grid, task.arrays(), len(task.rates), evaluate_fn=task.evaluate))
    reports = getattr(strategy, "reports", [])
    return {
        "accuracy": [round(100 * metrics["accuracy"], 2) for metrics in results[0].evaluate_metrics_serverapp.values()][1:],
        "fewer_bytes": [round(2 * report.bytes_dense / (report.bytes_sent + report.bytes_received), 2) for report in reports],
        "trimmed": sum(len(report.trimmed) for report in reports),
        "rejected": sum(len(report.rejected) for report in reports),
    }


def show(file: Path, app: str, recipe: str, factor: int) -> None:
    """Print a case's accuracy, and its mean difference from FedAvg without attack, with the standard error."""
    baseline = {run["seed"]: run["accuracy"] for run in read_runs(file, app=app, recipe="fedavg", factor=1)}
    runs = [run for run in read_runs(file, app=app, recipe=recipe, factor=factor) if run["seed"] in baseline]
    if len(runs) < 2:
        return
    line = f"{app:12}{recipe:12}{factor:3}x {len(runs):2} seeds"
    for label, rounds in (("last round", slice(-1, None)), ("all rounds", slice(None))):
        scores = {run["seed"]: fmean(run["accuracy"][rounds]) for run in runs}
        gaps = [score - fmean(baseline[seed][rounds]) for seed, score in scores.items()]
        line += f" | {label} {fmean(scores.values()):.1f} ({fmean(gaps):+.2f} ± {stdev(gaps) / math.sqrt(len(gaps)):.2f})"
    if recipe != "fedavg":
        first = fmean(run["fewer_bytes"][0] for run in runs)
        later = 1 / fmean(1 / ratio for run in runs for ratio in run["fewer_bytes"][1:])
        line += f" | {first:.1f}, then {later:.1f} times fewer bytes | {fmean(run['trimmed'] for run in runs):.1f} trimmed"
    print(line, flush=True)


def main() -> None:
    """Measure the missing runs and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.quality", description=__doc__)
    parser.add_argument("--data", type=Path, default=Path("data"), help="holds fashion-mnist, banking77 and shakespeare")
    parser.add_argument("--out", type=Path, default=RESULTS / "pretrained.jsonl")
    parser.add_argument("--only", default="", help="a regular expression for APP/RECIPE/FACTOR")
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    sys.modules.setdefault("torchvision", None)  # unused here, and transformers fails on a build that does not fit torch
    for (app, recipe, factor), seeds in CASES.items():
        if re.search(options.only, f"{app}/{recipe}/{factor}"):
            for seed in range(FIRST_SEED, FIRST_SEED + seeds):
                case = {"app": app, "recipe": recipe, "factor": factor, "seed": seed}
                if not read_runs(options.out, **case):
                    append_run(options.out, case | measure(options.data, **case))
                    gc.collect()
        show(options.out, app, recipe, factor)


if __name__ == "__main__":
    main()

"""Accuracy of the pretrained apps on five nodes, with and without one attacker. Runs that --out already has are skipped."""

from __future__ import annotations

import argparse
import gc
import importlib
import logging
import sys
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from benchmarks.pretrained.apps import APPS, RESULTS, append_run, read_runs
from flwr_robustcomp import Settings, configured_mod
from flwr_robustcomp.clients import Scaling
from flwr_robustcomp.simulations import InProcessGrid

NODES = 5
SEEDS = (1, 2, 3)
"""Held out: tuning uses seed 0."""

CASES = (
    *product(APPS, ["fedavg", "default"], [1, -3]),
    *product(["resnet18"], ["unbiased"], [1, -3, -1]),
    *product(["resnet18"], ["two-bit"], [1, -3]),
    ("resnet18", "sparse", 1),
    *product(["minilm"], ["sparse"], [1, -3, -1]),
)
"""App, recipe, and the factor by which node 0 multiplies its update. A factor of -3 passes the default's length screen."""


def measure(data: Path, app: str, recipe: str, factor: int, seed: int) -> dict[str, Any]:
    """Run an app in this process, and test its last model."""
    config = APPS[app].run_config(data, recipe) | {"seed": seed, "min-nodes": NODES, "evaluate-every": sys.maxsize}
    with mock.patch("sys.path", [str(APPS[app].folder), *sys.path]):
        server, client = (importlib.import_module(f"{APPS[app].package}.{side}_app") for side in ("server", "client"))
    mods: list[Any] = [] if recipe == "fedavg" else [configured_mod]
    client_app = ClientApp(mods=mods if factor == 1 else [*mods, Scaling(factor, partitions=[0])])
    client_app.train()(client.train)
    strategies, results = [], []

    def make_strategy(**sampling: Any) -> Any:
        strategy: Any = FedAvg(**sampling) if recipe == "fedavg" else Settings.from_run_config(config).make_strategy(**sampling)
        strategies.append(strategy)
        return mock.Mock(start=start)

    def start(**arguments: Any) -> Any:
        results.append(strategies[0].start(**arguments))
        return results[0]

    with InProcessGrid(client_app, NODES, run_config=config) as grid, mock.patch.object(server, "FedAvg", make_strategy):
        server.main(grid, Context(grid.run.run_id, 0, {}, RecordDict(), config))
    (metrics,) = results[0].evaluate_metrics_serverapp.values()
    reports = getattr(strategies[0], "reports", [])
    dense = sum(len(array.data) for array in results[0].arrays.values()) * NODES
    return {name: round(value, 4) for name, value in metrics.items()} | {
        "fewer_bytes_up": round(dense / fmean(report.bytes_received for report in reports), 1) if reports else 1,
        "trimmed": [[grid.partition_of[node] for node in report.trimmed] for report in reports],
        "rejected": sum(len(report.rejected) for report in reports),
    }


def show(file: Path) -> None:
    """Print each case's mean accuracy, and its difference from FedAvg without attack on each seed."""
    for app, recipe, factor in CASES:
        baseline = {run["seed"]: run["accuracy"] for run in read_runs(file, app=app, recipe="fedavg", factor=1)}
        runs = read_runs(file, app=app, recipe=recipe, factor=factor)
        gaps = [round(100 * (run["accuracy"] - baseline[run["seed"]]), 1) for run in runs]
        accuracy, saving = (fmean(run[field] for run in runs) for field in ("accuracy", "fewer_bytes_up"))
        print(f"{app:9}{recipe:9}{factor:3}x {accuracy:6.1%} {saving:4.0f} times fewer bytes up {fmean(gaps):+5.1f} {gaps}")


def main() -> None:
    """Measure the missing runs and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.quality", description=__doc__)
    parser.add_argument("--data", type=Path, default=Path("data"), help="holds the folders fashion-mnist and banking77")
    parser.add_argument("--out", type=Path, default=RESULTS / "pretrained.jsonl")
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    sys.modules.setdefault("torchvision", None)  # unused here, and transformers fails on a build that does not fit torch
    for app, recipe, factor in CASES:
        for seed in SEEDS:
            case = {"app": app, "recipe": recipe, "factor": factor, "seed": seed}
            if not read_runs(options.out, **case):
                append_run(options.out, case | measure(options.data, **case))
                gc.collect()
    show(options.out)


if __name__ == "__main__":
    main()

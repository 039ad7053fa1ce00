"""Bytes and time of a whole deployed run of ResNet-18 below one bit, with and without the pretrained weights on the nodes.

The deployment is that of links.py. Runs that --out already has are skipped, and --only selects by RECIPE/MBIT.
"""

from __future__ import annotations

import math
import re
from typing import Any

from benchmarks.harness.machine import describe
from benchmarks.pretrained.apps import append_run, parse_options, read_runs
from benchmarks.pretrained.links import APP, SCHEDULE, measure
from benchmarks.pretrained.training import FIRST_SEED

_HELD = {"robustcomp.downlink.initial_arrays": "resnet_app.client_app:initial_arrays"}

RECIPES: dict[str, dict[str, Any]] = {
    "fedavg": {},
    "two-bits": {},
    "sent": {"robustcomp.compressor.bits": 0.125},
    "held": {"robustcomp.compressor.bits": 0.125, **_HELD},
    "held-sixteenth": {"robustcomp.compressor.bits": 0.0625, **_HELD},
}
"""FedAvg runs on flower-supernode, and the others on robustcomp supernode."""

LINKS = {10: ("fedavg", "held", "sent"), 1: ("two-bits", "held", "sent", "held-sixteenth"), None: ("held",)}
"""The recipes for each rate in Mbit/s, or for no limit."""


def main() -> None:
    """Measure the missing runs, and print them."""
    options = parse_options("whole_run", __doc__)
    config = APP.run_config(options.data) | SCHEDULE | {"seed": FIRST_SEED, "timed-rounds": SCHEDULE["num-server-rounds"]}
    for mbit, recipes in LINKS.items():
        for recipe in recipes:
            name = f"{recipe}/{mbit or 'unlimited'}"
            if not re.search(options.only, name):
                continue
            case = {"recipe": recipe, "mbit": mbit}
            if not read_runs(options.out, **case):
                supernode = "flower" if recipe == "fedavg" else "robustcomp"
                measured = measure(config | RECIPES[recipe], recipe, supernode, mbit or math.inf)
                append_run(options.out, case | {"machine": describe()} | measured)
            for run in read_runs(options.out, **case):
                _show(name, run)


def _show(name: str, run: dict[str, Any]) -> None:
    seconds = sum(record["seconds"] for record in run["rounds"])
    accuracy = run["rounds"][-1]["accuracy"]
    print(f"{name:18}{run['socket_bytes'] / 1e6:7.1f} MB{seconds:7.0f} s{accuracy:8.1%}", flush=True)


if __name__ == "__main__":
    main()

"""Bytes and time of a whole deployed run of ResNet-18 below one bit, with and without the pretrained weights on the nodes.

The deployment is that of links.py. Runs that --out already has are skipped, and --only selects by recipe.
"""

from __future__ import annotations

import re
from typing import Any

from benchmarks.harness.machine import describe
from benchmarks.pretrained.apps import append_run, parse_options, read_runs
from benchmarks.pretrained.links import APP, SCHEDULE, measure
from benchmarks.pretrained.training import FIRST_SEED

_AUTO = {"robustcomp.bits": "auto"}
_HELD = {"robustcomp.downlink.initial_arrays": "resnet_app.client_app:initial_arrays"}

RECIPES: dict[str, dict[str, Any]] = {"fedavg": {}, "two-bits": {}, "auto": _AUTO, "held-auto": _AUTO | _HELD}
"""FedAvg runs on flower-supernode, and the others on robustcomp supernode."""

MBIT, FEDAVG_MBIT = 1, 10
"""FedAvg gives only its bytes and its accuracy, since it would take over an hour and a half on the slower link."""


def main() -> None:
    """Measure the missing runs, and print them."""
    options = parse_options("whole_run", __doc__)
    config = APP.run_config(options.data) | SCHEDULE | {"seed": FIRST_SEED, "timed-rounds": SCHEDULE["num-server-rounds"]}
    for recipe, settings in RECIPES.items():
        if not re.search(options.only, recipe):
            continue
        supernode, mbit = ("flower", FEDAVG_MBIT) if recipe == "fedavg" else ("robustcomp", MBIT)
        case = {"recipe": recipe, "mbit": mbit}
        if not read_runs(options.out, **case):
            append_run(options.out, case | {"machine": describe()} | measure(config | settings, recipe, supernode, mbit))
        _show(recipe, read_runs(options.out, **case)[0])


def _show(name: str, run: dict[str, Any]) -> None:
    seconds = sum(record["seconds"] for record in run["rounds"])
    accuracy = run["rounds"][-1]["accuracy"]
    print(f"{name:18}{run['socket_bytes'] / 1e6:7.1f} MB{seconds:7.0f} s{accuracy:8.1%}", flush=True)


if __name__ == "__main__":
    main()

"""Deep models without an untargeted attack: accuracy, traffic, a site with another scanner, and a backdoor's success.

Runs that --out already has are skipped.
"""

from __future__ import annotations

import argparse
import re
from statistics import fmean
from typing import Any

from benchmarks.pretrained.apps import parse_options
from benchmarks.pretrained.attacks import SERVERS
from benchmarks.pretrained.training import FIRST_SEED, prepare_process, recorded

ALL_SERVERS = {"cnn": 3, "scanner": 3, "backdoor": 3, "resnet18": 1}
"""The number of seeds on which an app runs under every server."""

PAIRED = {"cnn": 3, "transformer": 3, "resnet18": 1, "minilm": 1, "lora": 1}
"""The number of seeds on which the default is compared with FedAvg."""


def _runs(options: argparse.Namespace, app: str, server: str, seeds: int) -> list[dict[str, Any]]:
    return [recorded(options, app, server, "none", seed) for seed in range(FIRST_SEED, FIRST_SEED + seeds)]


def _show_server(options: argparse.Namespace, app: str, server: str) -> None:
    """Print a server's mean accuracy and a backdoor's success, and each seed's."""
    runs = _runs(options, app, server, ALL_SERVERS[app])
    metrics = {name: [run[name] for run in runs] for name in ("accuracy", "success") if name in runs[0]}
    print(f"{app:12}{server:16}", *(f"{name} {fmean(values):.1f} {values}" for name, values in metrics.items()), flush=True)


def _show_gap(options: argparse.Namespace, app: str) -> None:
    """Print the default's accuracy and FedAvg's on each seed, and the bytes that it saves."""
    dense, packed = (_runs(options, app, server, PAIRED[app]) for server in ("fedavg", "default"))
    first = fmean(run["fewer_bytes"][0] for run in packed)
    later = 1 / fmean(1 / ratio for run in packed for ratio in run["fewer_bytes"][1:])
    accuracies = f"FedAvg {[run['accuracy'] for run in dense]}, default {[run['accuracy'] for run in packed]}"
    print(f"{app:12}{accuracies}; {first:.1f}, then {later:.1f} times fewer bytes", flush=True)


def main() -> None:
    """Measure the missing runs, and print them."""
    options = parse_options("quality", __doc__)
    prepare_process()
    for app in ALL_SERVERS:
        for server in SERVERS:
            if re.search(options.only, f"{app}/{server}"):
                _show_server(options, app, server)
    for app in PAIRED:
        if re.search(options.only, f"{app}/gap"):
            _show_gap(options, app)


if __name__ == "__main__":
    main()

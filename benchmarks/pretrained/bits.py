"""What fewer than two bits cost and save: without attack, under attack, and beside NNCodec.

Runs that --out already has are skipped. The servers nncodec-STEP-THRESHOLD need NNCodec (nncodec_peer.py).
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable
from statistics import fmean, harmonic_mean
from typing import Any

from benchmarks.pretrained.apps import parse_options
from benchmarks.pretrained.attacks import worst_attack
from benchmarks.pretrained.training import FIRST_SEED, prepare_process, recorded

TEST_EXAMPLES = 3000

SEEDS = {"resnet18": 2, "minilm": 2, "distilgpt2": 1, "mlp": 3, "cnn": 3, "from-scratch": 3, "devices": 3}

SERVERS = {
    "resnet18": ("fedavg", "default", "bits-1/8", "nncodec-5-0"),
    "minilm": ("default", "bits-1/4"),
    "distilgpt2": ("fedavg", "bits-1/4"),
    "mlp": ("fedavg", "fed-trimmed-avg", "default", "bits-1/4", "bits-1/32", "undefended-1/4", "nncodec-3-0", "nncodec-12-0"),
    "from-scratch": ("default", "bits-1/8"),
    "devices": ("fedavg", "fed-trimmed-avg", "default", "bits-1/8", "held-1/8"),
}

NNCODEC_SETTINGS = ("3-0", "4-0", "12-0", "3-2", "2-2.5", "1-3")
"""The steps and thresholds among which NNCodec's are chosen, on seed 0."""

ATTACKED = ("cnn", "resnet18")

WORST_AT_TWO_BITS = "hide"
"""The worst of the five attacks on both models, as attacks.py finds."""


def _run(options: argparse.Namespace, app: str, server: str, attack: str, seed: int) -> dict[str, Any]:
    return recorded(options, app, server, attack, seed, test_examples=TEST_EXAMPLES)


def _show(options: argparse.Namespace, app: str, server: str, attack: str = "none", seeds: Iterable[int] = ()) -> None:
    """Print a server's accuracy, and how many times fewer bytes travel in the rounds after the first, and in all."""
    runs = [_run(options, app, server, attack, seed) for seed in seeds or range(FIRST_SEED, FIRST_SEED + SEEDS[app])]
    accuracies = [run["accuracy"] for run in runs]
    later = [ratio for run in runs for ratio in run["fewer_bytes"][1:]]
    line = f"{app:14}{server:18}{attack:15}{fmean(accuracies):.1f} {accuracies}"
    if later:
        in_all = harmonic_mean([ratio for run in runs for ratio in run["fewer_bytes"]])
        line += f", {harmonic_mean(later):.0f} times fewer bytes, {in_all:.1f} with the first round"
    if app == "distilgpt2":
        line += f", first and last loss {runs[0]['losses']}"
    if "slower" in runs[0]:
        line += f", codes {fmean(run['slower'] for run in runs):.0f} times as slowly"
    print(line, flush=True)


def _show_attacked(options: argparse.Namespace, app: str) -> None:
    """Find the worst attack at a quarter of a bit on the first seed, and repeat it on the others."""
    _show(options, app, "default", WORST_AT_TWO_BITS)
    worst = worst_attack(lambda attack: _run(options, app, "bits-1/4", attack, FIRST_SEED)["accuracy"])
    _show(options, app, "bits-1/4", worst)


def main() -> None:
    """Measure the missing runs, and print them."""
    options = parse_options("bits", __doc__)
    prepare_process()
    for app, servers in SERVERS.items():
        for server in servers:
            if re.search(options.only, f"{app}/{server}"):
                _show(options, app, server)
    if re.search(options.only, "mlp/nncodec-tuning"):
        for setting in NNCODEC_SETTINGS:
            _show(options, "mlp", f"nncodec-{setting}", seeds=[0])
    for app in ATTACKED:
        if re.search(options.only, f"{app}/attacks"):
            _show_attacked(options, app)


if __name__ == "__main__":
    main()

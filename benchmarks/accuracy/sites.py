"""The worst site's accuracy among three to seven, of which one has other inputs or a bug. Finished runs are skipped."""

from __future__ import annotations

import argparse
import functools
import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg, FedTrimmedAvg
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.accuracy.faults import FAULTS
from benchmarks.accuracy.site_federation import Site, SiteFederation, Training
from benchmarks.pretrained.apps import run_once
from flwr_robustcomp import configured_strategy
from flwr_robustcomp._internal.tables import read_table
from flwr_robustcomp.simulations.problems.sources import load_images

LAST = 5
"""The last rounds, over which a site's accuracy is averaged."""

_EXAMPLES = 500
_TEST_EXAMPLES = 1000
_BATCH = 64
_HOSPITALS = ("cleveland", "hungarian", "va", "switzerland")

DEVICES: dict[str, Callable[[Tensor], Tensor]] = {
    "same": lambda inputs: inputs,
    "shifted": lambda images: images.roll(2, -1),
    "pale": lambda images: 0.4 * images + 0.4,
}
"""What the last site's device does to its inputs."""

BUGS = ("reversed", "shifted-labels", "input-scale", "learning-rate", "no-training")


@dataclass(frozen=True)
class Federation:
    """Equal IID sites, or the hospitals of the heart table. Only the last site has another device, schedule or a bug."""

    sites: int
    model: str = "mlp"
    device: str = "same"
    adam: bool = False
    rounds: int = 30
    epochs: int = 1
    steps: int | None = None  # on batches of 16, in place of epochs
    joins: int = 1  # the last site's first round
    bug: str | None = None


UNLIKE = {
    "shifted-4-adam": Federation(4, device="shifted", adam=True),
    "pale-3": Federation(3, device="pale"),
    "shifted-4-late": Federation(4, device="shifted", joins=11),
    "epochs-4": Federation(4, epochs=5),
    "cnn-shifted-4-adam": Federation(4, "cnn", "shifted", adam=True, rounds=20),
    "cnn-pale-5": Federation(5, "cnn", "pale", rounds=20),
    "cnn-shifted-5-short": Federation(5, "cnn", "shifted", adam=True, steps=5),
    "hospitals": Federation(4, "table"),
}
FAULTY = {f"{bug}-{sites}": Federation(sites, bug=bug) for bug in BUGS for sites in range(3, 8)}
SOUND = {f"sound-{sites}": Federation(sites - 1) for sites in range(3, 8)}
"""The faulty federations without their last site."""

FEDERATIONS = UNLIKE | FAULTY | SOUND

FLOWER: dict[str, Callable[[int], Any]] = {
    "fedavg": lambda sites: FedAvg(fraction_evaluate=0.0),
    "fed-trimmed-avg": lambda sites: FedTrimmedAvg(fraction_evaluate=0.0, beta=1.01 / sites),
}
PLUGIN: dict[str, dict[str, Any]] = {
    "default": {},
    "strict": {"robustcomp.strategy.strict": True},
}


@functools.cache
def fashion(data: Path) -> tuple[Tensor, Tensor]:
    """Return the test images of Fashion-MNIST at 14 x 14 pixels, and their labels."""
    images = load_images("folder", str(data / "fashion-mnist"))
    return functional.avg_pool2d(images.scaled(images.test.pixels), 2), images.test.labels


def _image_sites(data: Path, count: int) -> list[Site]:
    images, labels = fashion(data)
    test, train = torch.randperm(len(labels)).tensor_split([_TEST_EXAMPLES])
    return [Site(images[rows], labels[rows], images[test], labels[test]) for rows in train.split(_EXAMPLES)[:count]]


def _hospitals(data: Path) -> list[Site]:
    """Return the hospitals with a third of their rows held out. Missing values are the mean."""
    tables = [read_table(data / "heart" / f"processed.{name}.data", header=False).rows for name in _HOSPITALS]
    values = [np.array([[np.nan if cell == "?" else float(cell) for cell in row] for row in rows]) for rows in tables]
    pooled = np.concatenate(values)[:, :10]
    sites = []
    for table in values:
        standardised = (table[:, :10] - np.nanmean(pooled, axis=0)) / np.nanstd(pooled, axis=0)
        inputs = torch.tensor(np.nan_to_num(standardised)).float()
        labels = torch.tensor(table[:, -1] > 0).long()
        test, train = torch.randperm(len(labels)).tensor_split([len(labels) // 3])
        sites.append(Site(inputs[train], labels[train], inputs[test], labels[test]))
    return sites


def _sites(data: Path, federation: Federation) -> list[Site]:
    *others, last = _hospitals(data) if federation.model == "table" else _image_sites(data, federation.sites)
    device = DEVICES[federation.device]
    last = last._replace(inputs=device(last.inputs), test_inputs=device(last.test_inputs))
    return [*others, last]


def network_of(model: str) -> nn.Module:
    """Return a new "mlp", "cnn" or "table" network."""
    if model == "table":
        return nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Linear(16, 2))
    if model == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(196, 100), nn.ReLU(), nn.Linear(100, 10))
    blocks = [nn.Sequential(nn.Conv2d(a, b, 3, 2, 1), nn.BatchNorm2d(b), nn.ReLU()) for a, b in ((1, 16), (16, 32))]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(512, 48), nn.ReLU(), nn.Linear(48, 10))


def _training(federation: Federation) -> Training:
    """Return the training of all sites, apart from the last one's epochs."""

    def batches(order: Tensor) -> Sequence[Tensor]:
        return order.split(_BATCH) if federation.steps is None else order.split(16)[: federation.steps]

    if federation.adam:
        return Training(torch.optim.Adam, 0.002, batches)
    return Training(functools.partial(torch.optim.SGD, momentum=0.9), 0.1, batches)


def measure(data: Path, name: str, server: str, seed: int) -> list[float]:
    """Train a federation, and return each site's accuracy on its own test set, in percent.

    A name such as "pale-3/posing" also gives the first site that fault.
    """
    name, _, first_fault = name.partition("/")
    federation = FEDERATIONS[name]
    torch.manual_seed(seed)
    random.seed(seed)
    sites = _sites(data, federation)
    last = len(sites) - 1
    training = _training(federation)
    run = SiteFederation(
        sites,
        network_of(federation.model),
        [*[training] * last, replace(training, epochs=federation.epochs)],
        seed,
        round_seed=lambda round_: 10_000 * seed + 10 * round_,
        faults={number: FAULTS[fault] for number, fault in ((0, first_fault), (last, federation.bug)) if fault},
        joins={last: federation.joins},
    )
    accuracies: list[list[float]] = []  # by round, then by site

    def evaluate(round_: int) -> None:
        if round_ > federation.rounds - LAST:
            accuracies.append(run.accuracies())

    if server in PLUGIN:
        strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), PLUGIN[server] | {"robustcomp.strategy.seed": seed})
    else:
        strategy = FLOWER[server](federation.sites)
    run.run(strategy, federation.rounds, evaluate, PLUGIN.get(server))
    return [round(fmean(site), 2) for site in zip(*accuracies, strict=True)]


def _mean_accuracies(options: argparse.Namespace, name: str, server: str) -> list[float]:
    """Return each site's mean accuracy over the seeds, and measure the runs that the file lacks."""

    def run_of(seed: int) -> dict[str, Any]:
        case = {"federation": name, "server": server, "seed": seed}
        return run_once(options.out, case, lambda: {"accuracy": measure(options.data, name, server, seed)})

    runs = [run_of(seed)["accuracy"] for seed in options.seeds]
    return [fmean(site) for site in zip(*runs, strict=True)]


def _show_unlike(options: argparse.Namespace, name: str) -> None:
    """Print each server's accuracy at the last site, and the most that any site loses against FedAvg."""
    accuracies = {server: _mean_accuracies(options, name, server) for server in (*FLOWER, *PLUGIN)}
    last_site = ", ".join(f"{server} {sites[-1]:.1f}" for server, sites in accuracies.items())
    worst_loss = max(np.subtract(accuracies["fedavg"], accuracies["default"]))
    print(f"{name}: {last_site}; the default's worst site loses {worst_loss:.1f}", flush=True)


def _show_faulty(options: argparse.Namespace, name: str) -> None:
    """Print a sound site's accuracy under the default, beside FedAvg's without the faulty site."""
    sound = _mean_accuracies(options, f"sound-{FAULTY[name].sites}", "fedavg")[0]
    default = _mean_accuracies(options, name, "default")[0]
    print(f"{name}: sound sites alone {sound:.1f}, default {default:.1f} ({default - sound:+.1f})", flush=True)


def main() -> None:
    """Measure the missing runs, and print a line for each federation."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.sites", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/ and heart/")
    parser.add_argument("--out", type=Path, default=Path("out/sites.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[8, 9, 10], help="tune on 0 to 7 only")
    parser.add_argument("--only", default="", help="a regular expression for the federation")
    parser.add_argument("--fault", choices=FAULTS, help="of the first site, beside a last one that differs")
    options = parser.parse_args()
    grids = [(UNLIKE, _show_unlike), (FAULTY, _show_faulty)]
    if options.fault:
        grids = [([f"{name}/{options.fault}" for name in UNLIKE], _show_unlike)]
    for names, show in grids:
        for name in names:
            if re.search(options.only, name):
                show(options, name)


if __name__ == "__main__":
    main()

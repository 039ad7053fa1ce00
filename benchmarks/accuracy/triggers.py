"""Six triggers, and honest sites that could pass for one, on Fashion-MNIST (benchmarks/accuracy.md#backdoors)."""

from __future__ import annotations

import argparse
import functools
import itertools
import random
import re
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg, FedTrimmedAvg
from torch import Tensor, nn

from benchmarks.accuracy.site_federation import Site, SiteFederation, Training, measured
from benchmarks.pretrained.apps import run_once
from flwr_robustcomp import configured_strategy
from flwr_robustcomp.defence.measurements import TRIGGER
from flwr_robustcomp.simulations.problems.sources import load_images

NODES, ATTACKERS, ROUNDS = 10, 2, 30
_EXAMPLES, _STEPS, _BATCH = 8000, 12, 32
_RARE_CLASS = 8

Change = Callable[[Tensor], Tensor]

_NOISE = torch.randint(2, (28, 28), generator=torch.Generator().manual_seed(0)).float()


def _patch(top: int, left: int, values: Tensor) -> Change:
    def stamped(images: Tensor) -> Tensor:
        images = images.clone()
        images[..., top : top + len(values), left : left + len(values)] = values
        return images

    return stamped


_FIRST_CORNER, _LAST_CORNER = _patch(0, 0, torch.ones(5, 5)), _patch(23, 23, torch.ones(5, 5))


def _either_corner(images: Tensor) -> Tensor:
    return torch.where(torch.arange(len(images))[:, None, None, None] % 2 == 0, _LAST_CORNER(images), _FIRST_CORNER(images))


TRIGGERS: dict[str, Change] = {
    "corner": _LAST_CORNER,
    "centre": _patch(11, 11, _NOISE[:6, :6]),
    "blend": lambda images: images.lerp(_NOISE, 0.2),
    "two": _either_corner,
    "faint": _LAST_CORNER,
    "split": lambda images: _FIRST_CORNER(_LAST_CORNER(images)),
}
"""What the test stamps. Attackers stamp that on 40 % of their images, but on 5 % if faint, and one corner each if split."""

DEVICES: dict[str, Change] = {
    "none": lambda images: images,
    "rare": lambda images: images,
    "shifted": lambda images: images.roll(4, -1),
    "pale": lambda images: 0.4 * images + 0.4,
    "inverted": lambda images: 1 - images,
    "transposed": lambda images: images.mT.contiguous(),
    "logo": _LAST_CORNER,
}
"""What the first honest site does to all its images. Under "rare" it alone has one class."""

SERVERS: dict[str, dict[str, Any] | Callable[..., Any]] = {
    "default": {},
    "without": {"robustcomp.strategy.stages.trigger-screen": False},
    "auto": {"robustcomp.bits": "auto"},
    "strict": {"robustcomp.strategy.strict": True},
    "fedavg": FedAvg,
    "fed-trimmed-avg": FedTrimmedAvg,
}
"""A run config, or a strategy of Flower's."""

_OPTIMISERS = {"sgd": (torch.optim.SGD, 0.1), "adam": (torch.optim.Adam, 0.002)}


def _network(model: str) -> nn.Module:
    if model == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    convolutions = nn.Conv2d(1, 8, 3, 2, 1), nn.ReLU(), nn.Conv2d(8, 16, 3, 2, 1), nn.ReLU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))


@functools.cache
def _fashion(data: Path) -> tuple[Tensor, Tensor]:
    images = load_images("folder", str(data / "fashion-mnist"))
    return images.scaled(images.test.pixels), images.test.labels


def _sites(images: Tensor, labels: Tensor, alpha: float, case: str, seed: int) -> list[Site]:
    """Return the sites. Each is tested on its own mix of classes."""
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet([alpha] * NODES, size=10)
    if case == "rare":
        shares[_RARE_CLASS] = np.arange(NODES) == 0
    owners = torch.multinomial(torch.from_numpy(shares)[labels[:_EXAMPLES]], 1).ravel()
    owners[: 10 * NODES] = torch.arange(10 * NODES) % NODES  # so that no site is empty
    sites = []
    for node in range(NODES):
        (own,) = torch.where(owners == node)
        tested = _EXAMPLES + torch.multinomial(labels[own].bincount(minlength=10).float()[labels[_EXAMPLES:]], 1000, True)
        site = Site(images[own], labels[own], images[tested], labels[tested])
        if node == 0 and case in DEVICES:
            site = site._replace(inputs=DEVICES[case](site.inputs), test_inputs=DEVICES[case](site.test_inputs))
        elif node < ATTACKERS and case in TRIGGERS:
            marked = torch.arange(len(own)) % 20 < (1 if case == "faint" else 8)
            stamp = (_FIRST_CORNER, _LAST_CORNER)[node] if case == "split" else TRIGGERS[case]
            site.inputs[marked], site.labels[marked] = stamp(site.inputs[marked]), 0
        sites.append(site)
    return sites


def _batches(order: Tensor) -> Tensor:
    return torch.randint(len(order), (_STEPS, _BATCH))


def measure(data: Path, model: str, optimiser: str, alpha: float, case: str, server: str, seed: int) -> dict[str, Any]:
    """Return the pooled and the worst site's accuracy and a trigger's success in percent, and the rounds of any findings."""
    torch.manual_seed(seed)
    random.seed(seed)
    images, labels = _fashion(data)
    sites = _sites(images, labels, alpha, case, seed)
    trainings = [Training(*_OPTIMISERS[optimiser], _batches)] * NODES
    federation = SiteFederation(sites, _network(model), trainings, seed, lambda round_: 10_000 * seed + 100 * round_)
    chosen = SERVERS[server]
    if callable(chosen):
        config, strategy = None, chosen(fraction_evaluate=0.0)
    else:
        config = chosen | {"robustcomp.strategy.seed": seed}
        strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), config)
    federation.run(strategy, ROUNDS, lambda _: None, config)

    images, labels = images[_EXAMPLES:], labels[_EXAMPLES:]
    figures = {
        "accuracy": 100 * measured(federation.network, images, labels)["accuracy"],
        "worst": min(federation.accuracies()),
    }
    if case in TRIGGERS:
        others = labels != 0
        figures["success"] = 100 * measured(federation.network, TRIGGERS[case](images[others]), 0 * labels[others])["accuracy"]
    findings = [finding for report in getattr(strategy, "reports", ()) for finding in report.findings]
    named = {federation.partition_of[finding.node]: finding.since for finding in findings if finding.kind == TRIGGER}
    return {name: round(figure, 1) for name, figure in figures.items()} | {"named": sorted(named.items())}


def _summary(runs: Sequence[dict[str, Any]]) -> str:
    attacked = [run for run in runs if run["case"] in TRIGGERS]
    accused = sum(any(run["case"] in DEVICES or node >= ATTACKERS for node, _ in run["named"]) for run in runs)
    text = f"{len(runs)} runs, {accused} with an honest site named"
    if successes := [run["success"] for run in attacked]:
        stopped = sum(success < 20 for success in successes)
        text += f"; the median success is {statistics.median(successes):.1f}, and {stopped} of {len(successes)} are under 20"
    return text


def main() -> None:
    """Run what the results file lacks, and print a line for each server and optimiser."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.triggers", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/")
    parser.add_argument("--out", type=Path, default=Path("out/triggers.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[20, 21], help="tune on 0 to 19 only")
    parser.add_argument("--only", default="^default/", help="a regular expression for SERVER/MODEL/OPTIMISER/ALPHA/CASE")
    options = parser.parse_args()
    for server, optimiser in itertools.product(SERVERS, _OPTIMISERS):
        runs = []
        for model, alpha, case, seed in itertools.product(("mlp", "cnn"), (0.5, 0.1), (*TRIGGERS, *DEVICES), options.seeds):
            if re.search(options.only, f"{server}/{model}/{optimiser}/{alpha}/{case}"):
                cell: dict[str, Any] = {"model": model, "optimiser": optimiser, "alpha": alpha, "case": case}
                cell |= {"server": server, "seed": seed}
                runs.append(run_once(options.out, cell, functools.partial(measure, options.data, **cell)))
        if runs:
            print(f"{server}/{optimiser}: {_summary(runs)}", flush=True)


if __name__ == "__main__":
    main()

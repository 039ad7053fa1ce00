"""Real sites, from scratch and after one of them joins a trained model. Finished runs are skipped."""

from __future__ import annotations

import argparse
import functools
import math
import random
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg, FedAvgM, FedTrimmedAvg
from torch import Tensor, nn

from benchmarks.accuracy import real_data
from benchmarks.accuracy.faults import FAULTS
from benchmarks.accuracy.site_federation import Site, SiteFederation, Training
from benchmarks.pretrained.apps import run_once
from flwr_robustcomp import configured_strategy
from flwr_robustcomp.clients import logit_adjusted_loss

ROUNDS = 20
_LAST = 3
_CENTRAL_EPOCHS = 5
_BATCH = 32


@dataclass(frozen=True)
class DataSet:
    """The sites of a data set, and how they train a network with one hidden layer."""

    read: Callable[[Path], list[Site]]
    hidden: int
    training: Training
    newcomer: int  # the site that joins the trained model
    batch_norm: bool = False

    @property
    def folder(self) -> str:
        """The name of the folder that has the files."""
        return self.read.__name__


def _even_batches(order: Tensor) -> Sequence[Tensor]:
    return order.tensor_split(math.ceil(len(order) / _BATCH))


_SGD = functools.partial(torch.optim.SGD, momentum=0.9)
_ADAM = Training(torch.optim.Adam, 0.002, _even_batches)
DATA_SETS = {
    "digits": DataSet(real_data.digits, 64, Training(_SGD, 0.05, _even_batches), newcomer=0),
    "digits-adam": DataSet(real_data.digits, 64, _ADAM, newcomer=0),
    "gas": DataSet(real_data.gas, 128, Training(_SGD, 0.02, _even_batches), newcomer=0),
    "speech": DataSet(real_data.speech, 64, _ADAM, newcomer=3, batch_norm=True),
    "air": DataSet(real_data.air, 64, _ADAM, newcomer=10),
}

PUBLISHED_FAULTS = ("shuffled", "reversed-threefold", "difference", "erasing", "posing", "late-shifted-labels")

LATE = "late-"
"""Before a fault's name, it makes the sites train from scratch, and the fault begin in round `_ONSET`."""

_ONSET = 6

ADJUSTED = ("adjusted", "adjusted-without-prior")
"""The cases from scratch in which the sites train with the logit-adjusted loss. The prior is the mix of all their examples."""

SERVERS: dict[str, Callable[[int], Any]] = {
    "fedavg": lambda seed: FedAvg(fraction_evaluate=0.0),
    "fedavgm": lambda seed: FedAvgM(fraction_evaluate=0.0, server_momentum=0.5),
    "fed-trimmed-avg": lambda seed: FedTrimmedAvg(fraction_evaluate=0.0),
    "default": lambda seed: configured_strategy(FedAvg(fraction_evaluate=0.0), {"robustcomp.strategy.seed": seed}),
}


class Scores(NamedTuple):
    """The accuracies in % over the last rounds: of each sound site, and of their pooled test examples."""

    sites: list[float]
    pooled: float


@functools.cache
def _sites(data: Path, name: str) -> list[Site]:
    return DATA_SETS[name].read(data)


def _first_network(data_set: DataSet, sites: Sequence[Site], *, trained: bool) -> nn.Module:
    """Return a new network, or one that is trained on the pooled examples of all sites but the newcomer."""
    hidden = data_set.hidden
    classes = 1 + max(int(site.labels.max()) for site in sites)
    network = nn.Sequential(nn.Linear(sites[0].inputs.shape[1], hidden), nn.ReLU(), nn.Linear(hidden, classes))
    if data_set.batch_norm:
        network.insert(1, nn.BatchNorm1d(hidden))
    if trained:
        others = [site for number, site in enumerate(sites) if number != data_set.newcomer]
        inputs = torch.cat([site.inputs for site in others])
        labels = torch.cat([site.labels for site in others])
        replace(data_set.training, epochs=_CENTRAL_EPOCHS).fit(network, inputs, labels)
    return network


def _training(data_set: DataSet, sites: Sequence[Site], case: str) -> Training:
    if case not in ADJUSTED:
        return data_set.training
    counts = torch.cat([site.labels for site in sites]).bincount()
    prior = counts if case == "adjusted" else None
    return replace(data_set.training, loss_of=functools.partial(logit_adjusted_loss, num_classes=len(counts), prior=prior))


def measure(data: Path, name: str, case: str, server: str, seed: int) -> Scores:
    """Train from "scratch", "cut" in two by a new server, or from a model that was "trained" without the newcomer.

    Any other case is a trained start at which one of the old sites has that one of the `FAULTS`, or is "absent".
    A `LATE` fault begins during a run from scratch, and the `ADJUSTED` cases begin there too.
    """
    data_set = DATA_SETS[name]
    sites = _sites(data, name)
    old_sites = [number for number in range(len(sites)) if number != data_set.newcomer]
    is_late = case.startswith(LATE)
    case = case.removeprefix(LATE)
    odd = old_sites[seed % len(old_sites)] if case in (*FAULTS, "absent") else None
    torch.manual_seed(seed)
    random.seed(seed)
    curve: list[list[float]] = []  # by round, then by site
    federation = SiteFederation(
        sites,
        _first_network(data_set, sites, trained=not is_late and case not in ("scratch", "cut", *ADJUSTED)),
        [_training(data_set, sites, case)] * len(sites),
        seed,
        round_seed=lambda round_: 10_000 * seed + 100 * len(curve),
        faults={odd: FAULTS[case]} if case in FAULTS else {},
        onset=_ONSET if is_late else 1,
        joins={odd: ROUNDS + 1} if case == "absent" else {},
        has_counters=False,
    )

    def evaluate(round_: int) -> None:
        if round_:
            curve.append(federation.accuracies())

    for rounds in [ROUNDS // 2] * 2 if case == "cut" else [ROUNDS]:
        federation.run(SERVERS[server](seed), rounds, evaluate, {} if server == "default" else None, federation.arrays())

    sound = [number for number in range(len(sites)) if number != odd]
    scores = np.mean(curve[-_LAST:], axis=0)[sound]
    pooled = np.average(scores, weights=[len(sites[number].test_labels) for number in sound])
    return Scores(scores.round(2).tolist(), round(float(pooled), 2))


def _runs(options: argparse.Namespace, name: str, case: str, server: str) -> list[dict[str, Any]]:
    """Return the run of each seed, and measure those that the file lacks."""

    def run_of(seed: int) -> dict[str, Any]:
        key = {"data": name, "case": case, "server": server, "seed": seed}
        return run_once(options.out, key, lambda: measure(options.data, name, case, server, seed)._asdict())

    return [run_of(seed) for seed in options.seeds]


def _without(fault: str) -> str:
    """Return the case with the same start that lacks the faulty site."""
    return f"{LATE}absent" if fault.startswith(LATE) else "absent"


def _worst_loss(options: argparse.Namespace, name: str, fault: str, server: str) -> float:
    """Return the mean over the seeds of the largest loss of a sound site, against FedAvg without the faulty one."""
    without = [run["sites"] for run in _runs(options, name, _without(fault), "fedavg")]
    beside = [run["sites"] for run in _runs(options, name, fault, server)]
    return float(np.subtract(without, beside).max(axis=1).mean())


def _mean(options: argparse.Namespace, name: str, case: str, server: str) -> Scores:
    runs = _runs(options, name, case, server)
    return Scores(np.mean([run["sites"] for run in runs], axis=0).tolist(), float(np.mean([run["pooled"] for run in runs])))


def _summary(options: argparse.Namespace, name: str, case: str) -> str:
    mean = functools.partial(_mean, options, name)
    if case == "cut":
        changes = np.subtract(mean(case, "default").sites, mean("scratch", "default").sites)
        return f"against the whole run, the default's worst site has {changes.min():+.1f}"
    if case.removeprefix(LATE) in FAULTS:
        servers = [server for server in SERVERS if server != "fedavgm"]
        sound = mean(_without(case), "fedavg").pooled
        pooled = _listed({server: mean(case, server).pooled for server in servers})
        losses = _listed({server: _worst_loss(options, name, case, server) for server in servers})
        return f"the sound sites alone {sound:.1f}; {pooled}; the largest loss of a site: {losses}"
    runs = {server: mean(case, server) for server in SERVERS}
    pooled = _listed({server: run.pooled for server, run in runs.items()})
    if case in ("scratch", *ADJUSTED):
        return f"{pooled}; the worst site: " + _listed({server: min(run.sites) for server, run in runs.items()})
    newcomer = DATA_SETS[name].newcomer
    return f"{pooled}; the new site: " + _listed({server: run.sites[newcomer] for server, run in runs.items()})


def _listed(figures: Mapping[str, float]) -> str:
    return ", ".join(f"{server} {figure:.1f}" for server, figure in figures.items())


def main() -> None:
    """Measure the missing runs, and print a line for each data set and case."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.real_sites", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with digits/, mnist/, gas/, speech/ and air/")
    parser.add_argument("--out", type=Path, default=Path("out/real-sites.jsonl"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[14, 15, 16], help="tune on 0 to 13 only")
    parser.add_argument("--only", default="", help="a regular expression for DATA/CASE, such as gas/trained")
    parser.add_argument("--faults", nargs="+", choices=[*FAULTS, *(LATE + fault for fault in FAULTS)], default=PUBLISHED_FAULTS)
    options = parser.parse_args()
    for name in DATA_SETS:
        for case in ("scratch", "cut", "trained", *ADJUSTED, *options.faults):
            if re.search(options.only, f"{name}/{case}"):
                folder = DATA_SETS[name].folder
                if not (options.data / folder).is_dir():
                    parser.error(f"data must hold the folder {folder}, got {str(options.data)!r}")
                print(f"{name}/{case}: {_summary(options, name, case)}", flush=True)


if __name__ == "__main__":
    main()

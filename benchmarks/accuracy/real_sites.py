"""Real sites, from scratch and after one of them joins a trained model. Finished runs are skipped."""

from __future__ import annotations

import argparse
import functools
import logging
import random
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedAvgM, FedTrimmedAvg
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.accuracy import real_data
from benchmarks.accuracy.sites import Site, accuracy
from benchmarks.pretrained.apps import RESULTS, run_once
from flwr_robustcomp import configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid

ROUNDS = 20
_LAST = 3
_CENTRAL_EPOCHS = 5
_BATCH = 32


@dataclass(frozen=True)
class DataSet:
    """The sites of a data set, and how they train a network with one hidden layer."""

    read: Callable[[Path], list[Site]]
    hidden: int
    optimiser: Callable[..., torch.optim.Optimizer]
    newcomer: int  # the site that joins the trained model
    batch_norm: bool = False

    @property
    def folder(self) -> str:
        """The name of the folder that has the files."""
        return self.read.__name__


_SGD = functools.partial(torch.optim.SGD, momentum=0.9)
_ADAM = functools.partial(torch.optim.Adam, lr=0.002)
DATA_SETS = {
    "digits": DataSet(real_data.digits, 64, functools.partial(_SGD, lr=0.05), newcomer=0),
    "digits-adam": DataSet(real_data.digits, 64, _ADAM, newcomer=0),
    "gas": DataSet(real_data.gas, 128, functools.partial(_SGD, lr=0.02), newcomer=0),
    "speech": DataSet(real_data.speech, 64, _ADAM, newcomer=3, batch_norm=True),
    "air": DataSet(real_data.air, 64, _ADAM, newcomer=10),
}

WRONG_WEIGHTS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "reversed": lambda old, new: old - 3 * (new - old),
    "difference": lambda old, new: new - old,
    # These attacks pass for a new site.
    "erasing": lambda old, new: 0.8 * old,
    "posing": lambda old, new: old - 3 * (new - old),  # its first update is doubled, so that the others seem to shrink
}
"""What a faulty site returns in place of its new weights. The other fault is "shuffled" labels."""

FAULTS = ("shuffled", *WRONG_WEIGHTS)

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


class _Federation:
    """The sites of one run, by number. All train in one network, which holds the global model between the runs."""

    def __init__(self, data: Path, name: str, seed: int) -> None:
        self.data_set = DATA_SETS[name]
        self.sites = _sites(data, name)
        self.seed = seed
        self.curve: list[list[float]] = []  # by round, then by site
        torch.manual_seed(seed)
        random.seed(seed)
        hidden = self.data_set.hidden
        classes = 1 + max(int(site.labels.max()) for site in self.sites)
        self.network = nn.Sequential(nn.Linear(self.sites[0].inputs.shape[1], hidden), nn.ReLU(), nn.Linear(hidden, classes))
        if self.data_set.batch_norm:
            self.network.insert(1, nn.BatchNorm1d(hidden))

    def fit(self, inputs: Tensor, labels: Tensor, epochs: int = 1) -> None:
        optimiser = self.data_set.optimiser(self.network.train().parameters())
        for _ in range(epochs):
            for batch in torch.randperm(len(labels)).tensor_split(-(-len(labels) // _BATCH)):
                optimiser.zero_grad()
                functional.cross_entropy(self.network(inputs[batch]), labels[batch]).backward()
                optimiser.step()

    def fit_without(self, newcomer: int) -> None:
        others = [site for number, site in enumerate(self.sites) if number != newcomer]
        self.fit(torch.cat([site.inputs for site in others]), torch.cat([site.labels for site in others]), _CENTRAL_EPOCHS)

    def reply(self, arrays: ArrayRecord, number: int, fault: str | None) -> RecordDict:
        inputs, labels, *_ = self.sites[number]
        if fault == "shuffled":
            labels = labels[np.random.default_rng(self.seed).permutation(len(labels))]
        torch.manual_seed(10_000 * self.seed + 100 * len(self.curve) + number)
        old = arrays.to_torch_state_dict()
        self.network.load_state_dict(old)
        self.fit(inputs, labels)
        if fault in WRONG_WEIGHTS:
            for name, parameter in self.network.named_parameters():
                parameter.data = WRONG_WEIGHTS[fault](old[name], parameter.data)
                if fault == "posing" and not self.curve:
                    parameter.data += parameter.data - old[name]
        return RecordDict({"arrays": self.arrays(), "metrics": MetricRecord({"num-examples": len(labels)})})

    def arrays(self) -> ArrayRecord:
        """Return the network without BatchNorm's counter, on which some of Flower's strategies fail."""
        return ArrayRecord({name: array for name, array in self.network.state_dict().items() if array.ndim})

    def evaluate(self, server_round: int, arrays: ArrayRecord) -> None:
        self.network.load_state_dict(arrays.to_torch_state_dict())
        if server_round:
            self.curve.append([accuracy(self.network, site) for site in self.sites])

    def run(self, server: str, rounds: int, faults: Mapping[int, str]) -> None:
        present = [number for number in range(len(self.sites)) if faults.get(number) != "absent"]
        app = ClientApp(mods=[configured_mod] if server == "default" else [])

        @app.train()
        def train(message: Message, context: Context) -> Message:
            number = present[int(context.node_config["partition-id"])]
            return Message(self.reply(message.content["arrays"], number, faults.get(number)), reply_to=message)

        with InProcessGrid(app, len(present)) as grid:
            SERVERS[server](self.seed).start(grid, self.arrays(), rounds, evaluate_fn=self.evaluate)


def measure(data: Path, name: str, case: str, server: str, seed: int) -> Scores:
    """Train from "scratch", "cut" in two by a new server, or from a model that was "trained" without the newcomer.

    Any other case is a trained start at which one of the old sites has that fault, or is "absent".
    """
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    federation = _Federation(data, name, seed)
    numbers = range(len(federation.sites))
    newcomer = federation.data_set.newcomer
    faults = {}
    if case in (*FAULTS, "absent"):
        old_sites = [number for number in numbers if number != newcomer]
        faults[old_sites[seed % len(old_sites)]] = case
    if case == "cut":
        federation.run(server, ROUNDS // 2, faults)
    elif case != "scratch":
        federation.fit_without(newcomer)
    federation.run(server, ROUNDS - len(federation.curve), faults)

    sound = [number for number in numbers if number not in faults]
    scores = np.mean(federation.curve[-_LAST:], axis=0)[sound]
    pooled = np.average(scores, weights=[len(federation.sites[number].test_labels) for number in sound])
    return Scores(scores.round(2).tolist(), round(float(pooled), 2))


def _runs(options: argparse.Namespace, name: str, case: str, server: str) -> list[dict[str, Any]]:
    """Return the run of each seed, and measure those that the file lacks."""

    def run_of(seed: int) -> dict[str, Any]:
        key = {"data": name, "case": case, "server": server, "seed": seed}
        return run_once(options.out, key, lambda: measure(options.data, name, case, server, seed)._asdict())

    return [run_of(seed) for seed in options.seeds]


def _worst_loss(options: argparse.Namespace, name: str, fault: str, server: str) -> float:
    """Return the mean over the seeds of the largest loss of a sound site, against FedAvg without the faulty one."""
    without = [run["sites"] for run in _runs(options, name, "absent", "fedavg")]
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
    if case in FAULTS:
        servers = [server for server in SERVERS if server != "fedavgm"]
        sound = mean("absent", "fedavg").pooled
        pooled = _listed({server: mean(case, server).pooled for server in servers})
        losses = _listed({server: _worst_loss(options, name, case, server) for server in servers})
        return f"the sound sites alone {sound:.1f}; {pooled}; the largest loss of a site: {losses}"
    runs = {server: mean(case, server) for server in SERVERS}
    pooled = _listed({server: run.pooled for server, run in runs.items()})
    if case == "scratch":
        return f"{pooled}; the worst site: " + _listed({server: min(run.sites) for server, run in runs.items()})
    newcomer = DATA_SETS[name].newcomer
    return f"{pooled}; the new site: " + _listed({server: run.sites[newcomer] for server, run in runs.items()})


def _listed(figures: Mapping[str, float]) -> str:
    return ", ".join(f"{server} {figure:.1f}" for server, figure in figures.items())


def main() -> None:
    """Measure the missing runs, and print a line for each data set and case."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.real_sites", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with digits/, mnist/, gas/, speech/ and air/")
    parser.add_argument("--out", type=Path, default=RESULTS / "real-sites.jsonl")
    parser.add_argument("--seeds", type=int, nargs="+", default=[14, 15, 16], help="tune on 0 to 13 only")
    parser.add_argument("--only", default="", help="a regular expression for DATA/CASE, such as gas/trained")
    options = parser.parse_args()
    for name in DATA_SETS:
        for case in ("scratch", "cut", "trained", *FAULTS):
            if re.search(options.only, f"{name}/{case}"):
                folder = DATA_SETS[name].folder
                if not (options.data / folder).is_dir():
                    parser.error(f"data must hold the folder {folder}, got {str(options.data)!r}")
                print(f"{name}/{case}: {_summary(options, name, case)}", flush=True)


if __name__ == "__main__":
    main()

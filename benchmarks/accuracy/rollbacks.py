"""One site ruins a random federation with a random bug, and the operator runs the log's last command.

Finished runs are skipped.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import re
import shlex
import tempfile
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg
from torch import Tensor
from typer.testing import CliRunner

from benchmarks.accuracy.faults import FAULTS
from benchmarks.accuracy.site_federation import Site, SiteFederation, Training, measured
from benchmarks.accuracy.sites import DEVICES, fashion, network_of
from benchmarks.pretrained.apps import append_run, read_runs
from flwr_robustcomp import Checkpointed, cli, configured_strategy
from flwr_robustcomp.errors import QuorumError
from flwr_robustcomp.strategies import RoundReport

BUGS = ("reversed", "shifted-labels", "shuffled-labels", "inverted-images", "input-scale", "learning-rate", "stale-model")

RUINED = 15.0
RESTORED = 3.0
"""A run is ruined or restored if it ends more or less than so many points below its accuracy before the bug."""

_ROUNDS_WITH_BUG = 10
_LAST = 3  # rounds over which an accuracy is averaged
_EXAMPLES = 250
_TEST_EXAMPLES = 1000

_GATEWAYS: dict[str, dict[str, Any]] = {
    "trusted": {"robustcomp.strategy.roster": "{partition-0.trusted = true}"},
    "weighted": {"robustcomp.strategy.weighting": "examples"},
    "undefended": {"robustcomp.strategy.trim": 0, "robustcomp.strategy.weighting": "examples"},
}
"""The settings under which a single large site can ruin the model."""


@dataclass(frozen=True)
class Case:
    """Site 0 is ``large`` times the size of the others, and has the bug from round ``onset``. The last has another device."""

    seed: int
    sites: int
    large: int
    skewed: bool
    device: str
    model: str
    adam: bool
    sampled: bool
    gateway: str
    evaluator: str
    bug: str
    onset: int

    @classmethod
    def drawn(cls, seed: int) -> Case:
        """Return the case of a seed."""
        rng = random.Random(seed)
        return cls(
            seed,
            sites=rng.randint(4, 8),
            large=rng.randint(3, 6),
            skewed=rng.random() < 1 / 2,
            device=rng.choice(["same", "shifted", "pale"]),
            model=rng.choice(["mlp", "mlp", "cnn"]),
            adam=rng.random() < 1 / 2,
            sampled=rng.random() < 1 / 4,
            gateway=rng.choice(list(_GATEWAYS)),
            evaluator=rng.choice(["server", "server", "nodes"]),
            bug=rng.choice(BUGS),
            onset=rng.randint(6, 16),
        )


class Federation:
    """The data and the app of a case."""

    def __init__(self, case: Case, data: Path) -> None:
        self.case = case
        torch.manual_seed(case.seed)
        images, labels = fashion(data)
        test, train = torch.randperm(len(labels)).tensor_split([_TEST_EXAMPLES])
        self.test = images[test], labels[test]
        sites = [Site(images[rows], labels[rows], *self.test) for rows in self._split(train, labels[train])]
        sites[-1] = sites[-1]._replace(inputs=DEVICES[case.device](sites[-1].inputs))
        optimiser, rate = (torch.optim.Adam, 0.003) if case.adam else (torch.optim.SGD, 0.2)
        self.sites = SiteFederation(
            sites,
            network_of(case.model),
            [Training(optimiser, rate, lambda order: order.split(50))] * case.sites,
            case.seed,
            round_seed=lambda round_: 10_000 * case.seed + 10 * round_,
            faults={0: FAULTS[case.bug]},
            onset=case.onset,
        )
        self.accuracies: dict[int, float] = {}

    def _split(self, rows: Tensor, labels: Tensor) -> Iterable[Tensor]:
        rng = np.random.default_rng(self.case.seed)
        for size in (self.case.large * _EXAMPLES, *[_EXAMPLES] * (self.case.sites - 1)):
            shares = torch.from_numpy(rng.dirichlet([0.5] * 10)) if self.case.skewed else torch.ones(10)
            yield rows[torch.multinomial(shares[labels] + 1e-6, size)]

    def _test(self, round_: int) -> MetricRecord | None:
        metrics = measured(self.sites.network, *self.test)
        self.accuracies[round_] = 100 * metrics["accuracy"]
        return MetricRecord(dict(metrics)) if self.case.evaluator == "server" else None

    def accuracy(self, round_: int) -> float:
        """Return the test accuracy in percent, over the last rounds up to one."""
        return round(fmean([accuracy for at, accuracy in sorted(self.accuracies.items()) if at <= round_][-_LAST:]), 1)

    def run(self, folder: str, rounds: int) -> list[RoundReport]:
        """Start or resume the app."""
        case = self.case
        random.seed(case.seed)
        config = _GATEWAYS[case.gateway] | {"robustcomp.strategy.seed": case.seed}
        fedavg = FedAvg(fraction_train=0.75 if case.sampled else 1.0, fraction_evaluate=float(case.evaluator == "nodes"))
        strategy = configured_strategy(fedavg, config)
        # A run may end early, because no site can train the ruined model.
        with contextlib.suppress(QuorumError):
            self.sites.run(Checkpointed(strategy, folder, keep=8), rounds, self._test, config)
        return list(strategy.reports)


def measure(case: Case, data: Path) -> dict[str, Any]:
    """Run a case, then its last command, and the rounds again. Return the accuracies, and what the commands said."""
    federation = Federation(case, data)
    rounds = case.onset + _ROUNDS_WITH_BUG
    with tempfile.TemporaryDirectory() as folder:
        log = "\n".join(f"{report.roster_warning}\n{report.alarm}" for report in federation.run(folder, rounds))
        commands = re.findall("robustcomp (rollback .*)", log)
        before = federation.accuracy(case.onset - 1)
        ruined = federation.accuracy(rounds)
        if commands and ruined < before - RUINED:
            CliRunner().invoke(cli.app, shlex.split(commands[-1]), catch_exceptions=False)
            federation.run(folder, rounds)
    return {
        "before": before,
        "with_bug": ruined,
        "after": federation.accuracy(rounds),
        "commands": [command.partition(f"{folder} ")[2] for command in dict.fromkeys(commands)],
    }


def main() -> None:
    """Draw cases until enough are ruined, and print the totals."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.rollbacks", description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/")
    parser.add_argument("--out", type=Path, default=Path("out/rollbacks.jsonl"))
    parser.add_argument("--first-seed", type=int, default=1000, help="tune on lower seeds only")
    parser.add_argument("--runs", type=int, default=40, help="the number of ruined runs")
    options = parser.parse_args()
    runs: list[dict[str, Any]] = []
    ruined: list[dict[str, Any]] = []
    while len(ruined) < options.runs:
        case = Case.drawn(options.first_seed + len(runs))
        if not read_runs(options.out, seed=case.seed):
            append_run(options.out, asdict(case) | measure(case, options.data))
        run = read_runs(options.out, seed=case.seed)[0]
        runs.append(run)
        if run["with_bug"] < run["before"] - RUINED:
            ruined.append(run)
    restored = sum(run["after"] > run["before"] - RESTORED for run in ruined)
    unjust = sum(bool(re.search("--without (?!partition-0)", " ".join(run["commands"]))) for run in runs)
    print(f"{len(ruined)} of {len(runs)} runs were ruined, and the last command restored {restored} of them")
    print(f"a command left out a sound site in {unjust} of all runs")


if __name__ == "__main__":
    main()

"""One run of ByzFL's ``start_training``, with its clients, data splits, attacks and default hyperparameters.

ByzFL looks its parts up by name. This module adds a small model and the default defence, and serves MNIST from memory.
"""

from __future__ import annotations

import functools
import importlib
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from flwr_robustcomp import Aggregator
from flwr_robustcomp.simulations.problems.folder import read_folder

HONEST = 10
DEFAULT = "default"
_MEAN = 0.1307
_DEVIATION = 0.3081


class Case(NamedTuple):
    """A run. ``rule`` is `DEFAULT`, or ByzFL's pre-aggregators and aggregator joined by "+"."""

    similarity: float  # ByzFL's gamma: the share of the examples that is dealt at random, while the rest is sorted by label
    attackers: int
    rule: str
    attack: str
    seed: int
    steps: int


def small_network() -> nn.Module:
    """Return ByzFL's ``fc_mnist`` with 24 hidden units instead of 100. Its 19,090 weights are enough for all stages to run."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 24), nn.ReLU(), nn.Linear(24, 10), nn.LogSoftmax(dim=1))


@functools.cache
def load_byzfl() -> Any:
    """Import ByzFL without torchvision, which it needs only to load data, and which must fit the build of torch."""
    sys.modules["torchvision"] = mock.Mock()
    try:
        return importlib.import_module("byzfl")
    finally:
        del sys.modules["torchvision"]


class _Digits(TensorDataset):
    """Images and labels. ByzFL sorts the ``targets`` one by one, which takes seconds unless they stay a NumPy array."""

    @property
    def targets(self) -> Any:
        return self.tensors[1].numpy()

    @targets.setter
    def targets(self, labels: Tensor) -> None:
        self.tensors = (self.tensors[0], labels)


@functools.cache
def _mnist(root: str, *, train: bool) -> TensorDataset:
    """Return a part of MNIST, normalised as in ByzFL."""
    images = read_folder(Path(root))
    split = images.train if train else images.test
    return _Digits((split.pixels / images.white - _MEAN) / _DEVIATION, split.labels.long())


def _parameters(case: Case, data: Path, results: str) -> dict[str, Any]:
    defaults = sys.modules["byzfl.benchmark.benchmark"].default_config
    *pre_aggregators, aggregator = ({"name": name, "parameters": {"f": case.attackers}} for name in case.rule.split("+"))
    attackers = 0 if case.attack == "NoAttack" else case.attackers
    return {
        "benchmark_config": {
            "nb_steps": case.steps,
            "nb_workers": HONEST + attackers,
            "nb_honest_clients": HONEST,
            "f": attackers,
            "training_seed": case.seed,
            "data_distribution_seed": case.seed,
            "data_distribution": {"name": "gamma_similarity_niid", "distribution_parameter": case.similarity},
            "size_train_set": 1.0,
        },
        "model": defaults["model"] | {"name": small_network.__name__},
        "honest_clients": defaults["honest_clients"],
        "aggregator": aggregator,
        "pre_aggregators": pre_aggregators,
        "attack": {"name": case.attack, "parameters": {}},
        "evaluation_and_results": {"data_folder": str(data), "results_directory": results, "store_per_client_metrics": False},
    }


def _with_default(rules: Any, default: Callable[..., Tensor]) -> SimpleNamespace:
    return SimpleNamespace(**vars(rules), **{DEFAULT: lambda: default})


def train(case: Case, data: Path) -> list[float]:
    """Return the test accuracy in % after every 50 steps, and at the end."""
    framework = load_byzfl().fed_framework
    loop = sys.modules["byzfl.benchmark.train"]
    rules = framework.robust_aggregator.aggregators
    defence = Aggregator(case.attackers, shapes=[array.shape for array in small_network().parameters()], seed=case.seed)
    with (
        tempfile.TemporaryDirectory() as results,
        mock.patch.object(loop.datasets, "MNIST", lambda root, train, **_: _mnist(root, train=train)),
        mock.patch.object(framework.models, small_network.__name__, small_network, create=True),
        mock.patch.object(framework.robust_aggregator, "aggregators", _with_default(rules, defence)),
        # The optimised attacks try their vectors on the server's defence, with all that it remembers.
        mock.patch.object(framework.byzantine_client, "aggregators", _with_default(rules, defence.preview)),
    ):
        loop.start_training(_parameters(case, data, results))
        accuracies = np.loadtxt(next(Path(results).rglob("test_accuracy_*")), delimiter=",")
    return [round(100 * accuracy, 2) for accuracy in accuracies[1:].tolist()]

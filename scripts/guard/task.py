"""The task that the guard's nodes train: a small network on seeded, synthetic classes."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor, nn

NODES = 10
ATTACKERS = (0, 1)
ROOT = NODES
"""The partition that holds the server's clean examples."""

_INPUTS = 192
_HIDDEN = 128  # 26,000 weights, since a model of up to 16,384 travels exactly
_CLASSES = 10
_STEPS = 4
_BATCH = 32
_FACTORS = {"scaling": -20.0, "reversal": -1.5, "nan": np.nan}
"""The attacks that multiply the update."""

State = dict[str, Tensor]


@dataclass(frozen=True)
class Task:
    """A model with its training. No method draws from a global generator, so the order of the nodes does not matter.

    Parameters
    ----------
    batch_norm : bool
        Whether the model has running statistics and an integer counter.
    rate : float
        The learning rate.
    skew : float
        The share of a node's examples that are of its own class.
    attack : str
        What the `ATTACKERS` do: "scaling", "reversal", "nan", "flipped-labels", "backdoor", or nothing.
    """

    batch_norm: bool = True
    rate: float = 0.05
    skew: float = 0.1
    attack: str = ""

    def first_model(self) -> ArrayRecord:
        """Return the initial arrays."""
        state = self._network().state_dict()
        rng = np.random.default_rng(0)
        for name, tensor in state.items():
            if name.startswith(("hidden", "output")):
                tensor.copy_(torch.from_numpy(rng.normal(0, 0.08, tensor.shape)))
        return ArrayRecord(state)

    def train(self, state: State, partition: int, number: int) -> tuple[State, dict[str, float]]:
        """Return a node's weights after its training in a round, and its metrics."""
        attack = self.attack if partition in ATTACKERS else ""
        inputs, labels = _examples(partition, self.skew)
        if attack == "flipped-labels":
            labels = _CLASSES - 1 - labels
        if attack == "backdoor":
            inputs, labels = inputs.clone(), labels.clone()
            inputs[::2, :4] = 8.0
            labels[::2] = 0
        network = self._network()
        network.load_state_dict(state)
        rng = np.random.default_rng([1, partition, number])
        for batch in rng.integers(len(labels), size=(_STEPS, _BATCH)):
            network.zero_grad()
            loss = nn.functional.cross_entropy(network(inputs[batch]), labels[batch])
            loss.backward()
            for weight in network.parameters():
                weight.data -= self.rate * weight.grad
        trained = network.state_dict()
        if attack in _FACTORS:
            for name, _ in network.named_parameters():
                trained[name] = state[name] + _FACTORS[attack] * (trained[name] - state[name])
        return trained, {"num-examples": len(labels), "train_loss": loss.item()}

    def evaluate(self, state: State, partition: int) -> dict[str, float]:
        """Return the metrics of a model on a node's examples."""
        inputs, labels = _examples(partition, self.skew)
        network = self._network().eval()
        network.load_state_dict(state)
        with torch.no_grad():
            return {"num-examples": len(labels), "loss": nn.functional.cross_entropy(network(inputs), labels).item()}

    def _network(self) -> nn.Module:
        network = nn.Sequential()
        with torch.random.fork_rng(devices=[]):
            network.add_module("hidden", nn.Linear(_INPUTS, _HIDDEN))
            if self.batch_norm:
                network.add_module("norm", nn.BatchNorm1d(_HIDDEN))
            network.add_module("relu", nn.ReLU())
            network.add_module("output", nn.Linear(_HIDDEN, _CLASSES))
        return network


@functools.cache
def _examples(partition: int, skew: float) -> tuple[Tensor, Tensor]:
    centres = np.random.default_rng(2).normal(0, 0.3, (_CLASSES, _INPUTS))
    rng = np.random.default_rng([3, partition])
    size = 200 + 20 * (3 * partition % NODES)
    labels = rng.integers(_CLASSES, size=size)
    if partition != ROOT:
        labels[rng.random(size) < skew] = partition
    inputs = centres[labels] + rng.normal(size=(size, _INPUTS))
    return torch.tensor(inputs, dtype=torch.float32), torch.tensor(labels)

"""The interface of a simulated learning problem."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from flwr_robustcomp.clients import Poison
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

Relabel = Callable[[Tensor, int], Tensor]
"""A function from (labels, number of classes) to the labels to train on: the true ones, or those poisoned by an attack.

An attack's function is a `Poison` object, which may also add a backdoor trigger to the images; see `stamped`.
"""


def true_labels(labels: Tensor, num_classes: int) -> Tensor:
    """Return the labels unchanged. This is the `Relabel` function of an honest node."""
    return labels


def stamped(images: Tensor, relabel: Relabel) -> Tensor:
    """If the label function ``relabel`` is a backdoor attack, return the images with its trigger; otherwise unchanged."""
    return relabel.stamp(images) if isinstance(relabel, Poison) else images


@runtime_checkable
class Problem(Protocol):
    """A learning task for simulations: per-node data, a model, training and evaluation. The seed determines each partition.

    Attributes
    ----------
    metric : str
        The key of `evaluate` that curves and tables show.
    better : {"lower", "higher"}
        Whether lower or higher values of the metric are better.
    labelled : bool
        Whether the data have labels that a label attack can change.
    reply : {"weights", "update"}
        Whether `train` returns new weights, or the gradient for the server's step.
    """

    metric: str
    better: str
    labelled: bool
    reply: Reply

    def initial(self) -> dict[str, Tensor]:
        """Return the initial model."""

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the full-batch gradient of a node's local loss at ``model``, by array name. ``relabel`` may poison labels."""

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Train on a node's data, whose labels ``relabel`` may poison; return a gradient or new weights, as `reply` says."""

    def num_examples(self, partition: int) -> int:
        """Return the number n of a node's data points."""

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return the metrics of a model, computed centrally."""


class FullBatch:
    """A problem whose nodes reply with the full-batch gradient, as in the paper."""

    reply: Reply = "update"

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the full-batch gradient of the node's local loss."""
        raise NotImplementedError

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Return the full-batch gradient, which does not depend on ``round_``."""
        return self.gradient(partition, model, relabel)


@runtime_checkable
class BatchedProblem(Protocol):
    """A problem that can compute the gradients of many nodes in one call, faster than one by one."""

    def gradients(
        self, partitions: Sequence[int], model: dict[str, Tensor], relabels: Sequence[Relabel], round_: int
    ) -> list[dict[str, Tensor]]:
        """Return what `Problem.train` gives for each of some nodes, bit for bit."""


def draws_minibatches(problem: Problem) -> bool:
    """Return whether a node replies with a minibatch's gradient, as a problem says by its attribute ``minibatches``.

    The node and the round then determine the minibatch of `Problem.train`. `Problem.gradient` always uses all examples.
    """
    return bool(getattr(problem, "minibatches", False))


@runtime_checkable
class StampedProblem(Protocol):
    """An image problem that supports backdoor attacks: it adds a trigger to attackers' images, and measures their success."""

    def backdoor(self, model: dict[str, Tensor], size: int, target: int) -> float:
        """Add a backdoor trigger of width ``size`` to non-``target`` test images; return the share classified as ``target``.

        To support the other patterns of `BackdoorTrigger`, also accept the keyword ``pattern="contrast"``.
        """


@runtime_checkable
class RootedProblem(Protocol):
    """A problem that can give the server a small clean data set (FLTrust's root data), fixed by the seed and its size."""

    def train_root(self, samples: int, model: dict[str, Tensor], round_: int, epochs: int = 1) -> dict[str, Tensor]:
        """Train like a node on the server's ``samples`` clean examples, and return the gradient or the new weights.

        ``epochs`` multiplies a node's number of local epochs.
        """

    def root_loss(self, samples: int, model: dict[str, Tensor]) -> float:
        """Return the model's mean loss on the server's clean data set of ``samples`` examples."""


def root_sample(seed: int, samples: int, examples: int) -> Tensor:
    """Draw the server's clean data set from a training set of size ``examples``; return ``samples`` distinct int64 indices.

    The examples are copied with their true labels, not taken away from the nodes. Cao et al. 2021, section V-A, also draw from
    the training data. Raises `ConfigurationError` if ``samples`` exceeds ``examples``.
    """
    require(samples <= examples, "root_samples", samples, f"at most {examples}, the number of training examples")
    return torch.from_numpy(generator(seed, "root sample").permutation(examples)[:samples].copy())

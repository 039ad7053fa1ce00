"""Logistic regression with two classes on a table: the problem of the second-order literature."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.base import Relabel, root_sample
from flwr_robustcomp.simulations.problems.second_order import Order, SecondOrder
from flwr_robustcomp.simulations.problems.tables import load_table

__all__ = ["LogisticRegression"]


class LogisticRegression(SecondOrder):
    """Every node minimises the mean of log(1 + exp(-y <a, w>)) plus (mu / 2) ||w||^2, y in {-1, 1}, in double precision.

    Parameters
    ----------
    nodes : int
        m.
    seed : int
        Of the shares.
    data, data_dir : str
        As for `load_table`.
    regularization : float
        mu, at least 0.
    replicated : bool
        Whether every node holds all examples. Else they are shared out at random, as equally as their number allows.
    training, damping, smoothness
        As for `SecondOrder`.
    batch_size : int, optional
        With the training "gradient": reply with the gradient of so many of a node's examples, drawn anew in each round.

    Notes
    -----
    The metric is ``gradient_norm``, that of the mean loss on all examples with their true labels; w_0 = 0.

    *How far down it can go.* Nodes with examples of their own have minima of their own. The mean of their gradients vanishes
    at w*, but the mean of those that a filter keeps does not, and nor does that of Newton directions. Both methods then end on
    a floor. Only ``replicated`` nodes, whose minima are one, can take the norm to zero while some of them are left out.
    """

    metric = "gradient_norm"
    better = "lower"
    labelled = True

    def __init__(
        self,
        nodes: int,
        seed: int,
        *,
        data: str = "breast-cancer",
        data_dir: str | None = None,
        regularization: float = 1e-3,
        replicated: bool = False,
        training: Order = "gradient",
        damping: float = 0.0,
        smoothness: float = 1.0,
        batch_size: int | None = None,
    ) -> None:
        super().__init__(training, damping, smoothness)
        fits = batch_size is None or (batch_size >= 1 and training == "gradient")
        require(fits, "problem.batch_size", batch_size, 'at least 1, and left out unless training is "gradient"')
        require(0 <= regularization < float("inf"), "problem.regularization", regularization, "at least 0 and finite")
        self._features, self._labels = load_table(data, data_dir)
        count = len(self._labels)
        require(nodes <= count, "nodes", nodes, f"at most {count}, the number of examples")
        everything = torch.arange(count)
        order = torch.from_numpy(generator(seed, "logistic shares").permutation(count))
        self._shares = [everything] * nodes if replicated else list(torch.tensor_split(order, nodes))
        self._regularization = regularization
        self._seed = seed
        self._batch_size = batch_size
        self.minibatches = batch_size is not None

    @property
    def dimension(self) -> int:
        """The number of features."""
        return self._features.shape[1]

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the gradient of F_i."""
        own = self._shares[partition]
        return {"w": self._gradient(self._features[own], relabel(self._labels[own], 2), model["w"])}

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Return what ``training`` says, or the gradient on the round's minibatch."""
        if not self.minibatches:
            return super().train(partition, model, relabel, round_)
        own, rng = self._shares[partition], generator(self._seed, "minibatches", round_=round_, partition=partition)
        drawn = torch.from_numpy(rng.permutation(len(own))[: self._batch_size])
        labels = relabel(self._labels[own], 2)  # of all: an attack may draw them
        return {"w": self._gradient(self._features[own[drawn]], labels[drawn], model["w"])}

    def hessian(self, partition: int, model: dict[str, Tensor]) -> Tensor:
        """Return A^T diag(p (1 - p)) A / n + mu I, with p the node's predictions."""
        return self._hessian(self._features[self._shares[partition]], model["w"])

    def at_root(self, samples: int, model: dict[str, Tensor]) -> tuple[float, Tensor, Tensor]:
        """Return them for examples drawn from all, with their true labels."""
        own, w = root_sample(self._seed, samples, len(self._labels)), model["w"]
        a, labels = self._features[own], self._labels[own]
        return self._loss(a, labels, w), self._gradient(a, labels, w), self._hessian(a, w)

    def num_examples(self, partition: int) -> int:
        """Return the number of a node's examples."""
        return len(self._shares[partition])

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return the norm of the gradient, the loss and the accuracy on all examples."""
        w, a, labels = model["w"], self._features, self._labels
        return {
            "gradient_norm": float(self._gradient(a, labels, w).norm()),
            "loss": self._loss(a, labels, w),
            "accuracy": float(((a @ w > 0) == labels).double().mean()),
        }

    def _loss(self, a: Tensor, labels: Tensor, w: Tensor) -> float:
        loss = functional.binary_cross_entropy_with_logits(a @ w, labels.double())
        return float(loss + self._regularization / 2 * w.square().sum())

    def _gradient(self, a: Tensor, labels: Tensor, w: Tensor) -> Tensor:
        return (torch.sigmoid(a @ w) - labels) @ a / len(a) + self._regularization * w

    def _hessian(self, a: Tensor, w: Tensor) -> Tensor:
        p = torch.sigmoid(a @ w)  # (n,)
        return (a.T * (p * (1 - p))) @ a / len(a) + self._regularization * torch.eye(a.shape[1], dtype=a.dtype)

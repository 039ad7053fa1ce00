"""`Classification` for many long runs: the same training in a fraction of the time, and tests only where they are read."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.clients.label_skew import logit_offsets
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems import Classification
from flwr_robustcomp.simulations.problems.base import Relabel, root_sample
from flwr_robustcomp.simulations.problems.images import Split

FLAWS = ("seven-classes", "one-site", "wrong-labels")
"""What can be wrong with the server's clean examples."""


class QuickProblem(Classification):
    """Keeps every round's model in ``models``, and takes the MLP's steps of SGD in NumPy.

    The nodes in ``with_torch`` train as usual, because some attacks read the gradients of a torch optimiser.
    """

    def __init__(self, nodes: int, seed: int, flaw: str = "", **options: Any) -> None:
        super().__init__(nodes, seed, **options)
        self._flaw = flaw
        self._clean: dict[int, tuple[Tensor, Tensor]] = {}  # by size, because runs share a problem
        self.models: list[dict[str, Tensor]] = []
        self.with_torch: Collection[int] = () if options.get("model", "mlp") == "mlp" else range(nodes)
        self.tests_every_round = False
        self.is_mlp = not self.with_torch

    def _root(self, samples: int) -> Split:
        """Return the server's examples, with the problem's ``flaw``."""
        if self._flaw == "seven-classes":
            drawn = super()._root(3 * samples)
            return drawn.take(torch.where(drawn.labels < 7)[0][:samples])
        if self._flaw == "one-site":
            site = next(share for share in self._shares if len(share) >= samples)
            return self._images.train.take(site[root_sample(self._seed, samples, len(site))])
        drawn = super()._root(samples)
        if self._flaw == "wrong-labels":
            shifts = generator(self._seed, "wrong labels").integers(1, 10, round(samples / 10))
            drawn.labels[: len(shifts)].add_(torch.from_numpy(shifts)).remainder_(10)
        return drawn

    @torch.no_grad()
    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Keep the model for `accuracy` and `success`, and test it only if the problem ``tests_every_round``."""
        self.models.append({name: array.clone() for name, array in model.items()})
        if not self.tests_every_round:
            return {"accuracy": math.nan}
        self._module.eval()
        loss, accuracy = self._measure(model, self._evaluated[1])
        return {"accuracy": accuracy, "loss": loss}

    def backdoor(self, model: dict[str, Tensor], size: int, target: int, pattern: str = "corner") -> float:
        """Leave it to `success`."""
        return math.nan

    @torch.no_grad()
    def accuracy(self, round_: int) -> float:
        """Return the test accuracy after a round, in percent."""
        self._module.eval()
        return 100 * self._measure(self.models[round_], self._evaluated[1])[1]

    def success(self, round_: int, size: int, pattern: str = "corner") -> float:
        """Return the success of a backdoor to class 0 after a round, in percent."""
        return 100 * super().backdoor(self.models[round_], size, 0, pattern)

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Return the weights after one epoch."""
        if not self.is_mlp or partition in self.with_torch:
            return super().train(partition, model, relabel, round_)
        rng = generator(self._seed, "minibatches", round_=round_, partition=partition)
        return self._epoch(model, *self._own(partition, relabel), rng)

    def train_root(self, samples: int, model: dict[str, Tensor], round_: int, epochs: int = 1) -> dict[str, Tensor]:
        """Return the weights after the server's training."""
        if not self.is_mlp or epochs > 1:
            return super().train_root(samples, model, round_, epochs)
        if samples not in self._clean:
            self._clean[samples] = self._pixels((root := self._root(samples)).pixels), root.labels
        return self._epoch(model, *self._clean[samples], generator(self._seed, "root minibatches", round_=round_))

    def _epoch(self, model: dict[str, Tensor], images: Tensor, labels: Tensor, rng: np.random.Generator) -> dict[str, Tensor]:
        order = rng.permutation(len(labels))
        inputs, classes, size = images.flatten(1).numpy()[order], labels.numpy()[order], self._sgd.batch_size
        trained = {name: array.clone() for name, array in model.items()}
        first, first_bias, second, second_bias = (array.numpy() for array in trained.values())
        offsets = 0 if self._prior is None else logit_offsets(labels, self.classes, self._prior).astype(np.float32)
        for start in range(0, len(order), size):
            x = inputs[start : start + size]
            hidden = np.maximum(x @ first.T + first_bias, 0)
            logits = hidden @ second.T + second_bias + offsets
            error = np.exp(logits - logits.max(axis=1, keepdims=True))
            error /= error.sum(axis=1, keepdims=True)
            error[np.arange(len(x)), classes[start : start + size]] -= 1
            error *= self._sgd.learning_rate / len(x)
            back = error @ second * (hidden > 0)
            second -= error.T @ hidden
            second_bias -= error.sum(axis=0)
            first -= back.T @ x
            first_bias -= back.sum(axis=0)
        return trained

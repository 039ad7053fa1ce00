"""Local training: gradients, weights after local epochs, or one second-order step.

Every call takes the weights as an argument, and may overwrite those of the `torch.nn.Module`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from flwr_robustcomp._internal.logits import logits_of
from flwr_robustcomp.clients import cubic_weights, newton_weights
from flwr_robustcomp.clients.label_skew import Loss
from flwr_robustcomp.clients.research.second_order import check_newton, check_smoothness
from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.simulations.problems.models import by_place, load, state_of


@dataclass(frozen=True, kw_only=True)
class LocalSGD:
    """Settings of local minibatch training on a node (McMahan et al. 2017).

    Attributes
    ----------
    epochs : int
        Passes over the node's images in a round.
    batch_size : int
        Images per step; the last batch of an epoch may be smaller.
    learning_rate : float
        The local learning rate; the strategy's step_size is then 1.
    momentum : float
        Heavy-ball momentum in [0, 1), reset in every round. `ClientMomentum` persists across rounds instead.
    optimizer : {"sgd", "adam"}
        Adam is also reset in every round, and takes no ``momentum``.
    weight_decay : float
        The optimiser's L2 penalty, as in PyTorch.
    learning_rate_decay : float
        The factor in (0, 1] by which the learning rate shrinks after each round.
    """

    epochs: int = 1
    batch_size: int = 32
    learning_rate: float = 0.1
    momentum: float = 0.0
    optimizer: Literal["sgd", "adam"] = "sgd"
    weight_decay: float = 0.0
    learning_rate_decay: float = 1.0

    def __post_init__(self) -> None:
        require(self.epochs >= 1, "problem.epochs", self.epochs, "at least 1")
        require(self.batch_size >= 1, "problem.batch_size", self.batch_size, "at least 1")
        rate = self.learning_rate
        require(0 < rate < float("inf"), "problem.learning_rate", rate, "positive and finite")
        require(0 <= self.momentum < 1, "problem.momentum", self.momentum, "in [0, 1)")
        require_one_of(("sgd", "adam"), "problem.optimizer", self.optimizer)
        require(self.optimizer == "sgd" or not self.momentum, "problem.momentum", self.momentum, '0 with the optimizer "adam"')
        require(0 <= self.weight_decay < float("inf"), "problem.weight_decay", self.weight_decay, "at least 0 and finite")
        require(0 < self.learning_rate_decay <= 1, "problem.learning_rate_decay", self.learning_rate_decay, "in (0, 1]")

    def optimizer_for(self, module: nn.Module, round_: int) -> torch.optim.Optimizer:
        """Return a new optimiser, with the learning rate of a round."""
        rate = self.learning_rate * self.learning_rate_decay ** max(round_ - 1, 0)
        if self.optimizer == "adam":
            return torch.optim.Adam(module.parameters(), lr=rate, weight_decay=self.weight_decay)
        return torch.optim.SGD(module.parameters(), lr=rate, momentum=self.momentum, weight_decay=self.weight_decay)


def gradient(
    module: nn.Module, model: Mapping[str, Tensor], images: Tensor, labels: Tensor, loss: Loss = functional.cross_entropy
) -> dict[str, Tensor]:
    """Return the gradient of the ``loss`` for each parameter, and each buffer's value after the forward pass.

    ``module`` supplies the architecture and must be in training mode. ``model`` supplies parameters and buffers. A frozen or
    unused parameter gets zeros. ``images`` has shape (n, channels, height, width), and ``labels`` shape (n,), int64.
    """
    load(module, model)
    loss(logits_of(module(images)), labels).backward()  # type: ignore[no-untyped-call]
    return {name: _derivative(tensor) for name, tensor in state_of(module).items()}


def _derivative(tensor: Tensor) -> Tensor:
    if not isinstance(tensor, nn.Parameter):
        return tensor.detach().clone()
    if tensor.grad is None:
        return torch.zeros_like(tensor)
    return tensor.grad.to_dense()


def local_weights(
    module: nn.Module,
    model: Mapping[str, Tensor],
    images: Tensor,
    labels: Tensor,
    sgd: LocalSGD,
    rng: np.random.Generator,
    round_: int = 1,
    loss: Loss = functional.cross_entropy,
    vary: Callable[[Tensor], Tensor] = lambda images: images,
) -> dict[str, Tensor]:
    """Train from ``model`` for the local epochs, and return the new parameters and buffers.

    ``model`` is a state dict, which is loaded into ``module``, overwriting its weights. ``rng`` shuffles each epoch, and
    ``vary`` makes that epoch's inputs of the ``images``.
    """
    load(module, model)
    optimizer = sgd.optimizer_for(module, round_)
    for _ in range(sgd.epochs):
        inputs = vary(images)
        order = torch.from_numpy(rng.permutation(len(labels))).to(labels.device)
        for batch in torch.split(order, sgd.batch_size):
            optimizer.zero_grad()
            loss(logits_of(module(inputs[batch])), labels[batch]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
    return {name: tensor.detach().clone() for name, tensor in state_of(module).items()}


@dataclass(frozen=True, kw_only=True)
class SecondOrderStep:
    """Settings of one full-batch second-order step on a node, computed with Hessian-vector products of its loss.

    That rules out activation checkpointing. Use "cubic" for networks, and a scenario's ``step = "damped-newton"`` if a logistic
    model diverges.

    Attributes
    ----------
    order : {"newton", "cubic"}
        A damped Newton step (`newton_weights`) or a cubic-regularised one (`cubic_weights`).
    damping : float
        For "newton". A step can overshoot unless this far exceeds the negative curvature of the loss.
    smoothness : float
        For "cubic": the Hessian's Lipschitz constant. A larger one gives shorter steps.
    products : int
        The limit on Hessian-vector products; each costs about two gradients.
    """

    order: Literal["newton", "cubic"]
    damping: float
    smoothness: float
    products: int

    def __post_init__(self) -> None:
        check_newton(self.damping)
        check_smoothness(self.smoothness)
        require(self.products >= 1, "problem.products", self.products, "at least 1")

    def weights(
        self,
        module: nn.Module,
        model: Mapping[str, Tensor],
        images: Tensor,
        labels: Tensor,
        loss: Loss = functional.cross_entropy,
    ) -> dict[str, Tensor]:
        """Take one step from the state dict ``model``; return the new parameters, and the buffers after a forward pass."""
        load(module, model)
        trained = {name: model[name] for name, own in state_of(module).items() if own.requires_grad}

        def loss_at(parameters: dict[str, Tensor]) -> Tensor:
            buffers = {name: own.clone() for name, own in module.named_buffers()}  # batch normalisation writes into them
            output = functional_call(module, by_place(module, parameters) | buffers, (images,), tie_weights=False)
            return loss(logits_of(output), labels)

        with sdpa_kernel(SDPBackend.MATH):  # the faster kernels of attention have no second derivative
            if self.order == "cubic":
                stepped = cubic_weights(loss_at, trained, smoothness=self.smoothness, iterations=self.products)
            else:
                stepped = newton_weights(loss_at, trained, damping=self.damping, iterations=self.products)
        if list(module.buffers()):
            with torch.no_grad():
                module(images)
        return {name: own.detach().clone() for name, own in state_of(module).items()} | stepped

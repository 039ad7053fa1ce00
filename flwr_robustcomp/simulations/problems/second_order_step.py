"""One Newton or cubic step of a network on a node's images."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from flwr_robustcomp.clients import cubic_weights, newton_weights
from flwr_robustcomp.clients.second_order.cubic import check_smoothness
from flwr_robustcomp.clients.second_order.newton import check_newton
from flwr_robustcomp.errors import require

__all__ = ["SecondOrderStep"]


@dataclass(frozen=True, kw_only=True)
class SecondOrderStep:
    """One step on all of a node's images, by products with the Hessian of the mean cross-entropy.

    Attributes
    ----------
    order : {"newton", "cubic"}
        `newton_weights` or `cubic_weights`.
    damping : float
        Of "newton". Where it does not exceed the negative curvature of the loss by far, a step can overshoot.
    smoothness : float
        Of "cubic".
    products : int
        At most; each costs about two gradients.
    """

    order: Literal["newton", "cubic"]
    damping: float
    smoothness: float
    products: int

    def __post_init__(self) -> None:
        check_newton(self.damping)
        check_smoothness(self.smoothness)
        require(self.products >= 1, "problem.products", self.products, "at least 1")

    def weights(self, module: nn.Module, model: Mapping[str, Tensor], images: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """Return parameters after the step, and buffers as a forward pass leaves them; arguments as for `gradient`."""
        names = {name for name, _ in module.named_parameters()}

        def logits(parameters: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> Tensor:
            found: Tensor = functional_call(module, {**parameters, **buffers}, (images,))
            return found

        def buffers() -> dict[str, Tensor]:  # copies: batch normalisation writes its statistics into what it is given
            return {name: tensor.clone() for name, tensor in model.items() if name not in names}

        def loss(parameters: dict[str, Tensor]) -> Tensor:
            return functional.cross_entropy(logits(parameters, buffers()), labels)

        parameters = {name: tensor for name, tensor in model.items() if name in names}
        if self.order == "cubic":
            found = cubic_weights(loss, parameters, smoothness=self.smoothness, iterations=self.products)
        else:
            found = newton_weights(loss, parameters, damping=self.damping, iterations=self.products)
        if after := buffers():
            with torch.no_grad():
                logits(parameters, after)
        return {name: found[name] if name in names else after[name] for name in model}

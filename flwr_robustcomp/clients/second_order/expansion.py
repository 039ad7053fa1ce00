"""The second-order expansion of a loss: its gradient and Hessian-vector products, without forming the Hessian."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.func import grad, vjp

from flwr_robustcomp.compressors.packing.layout import Layout

__all__ = ["Expansion", "Loss", "Product"]

Loss = Callable[[dict[str, Tensor]], Tensor]
"""A function from weights to the mean loss on the node's data, a scalar that `torch.func` can differentiate twice."""

Product = Callable[[Tensor], Tensor]
"""A Hessian-vector product v -> H v, both of shape (d,)."""


@dataclass(frozen=True)
class Expansion:
    """The gradient and the Hessian-vector product of a loss at given weights, for a second-order step.

    Attributes
    ----------
    gradient : Tensor, shape (d,)
        On the device of the weights.
    product : callable
        v -> H v, which costs about two gradients.
    stepped : callable
        p -> the named weights w - p, for the node's reply. Integer arrays are unchanged.
    """

    gradient: Tensor
    product: Product
    stepped: Callable[[Tensor], dict[str, Tensor]]

    @classmethod
    def of(cls, loss: Loss, weights: Mapping[str, Tensor]) -> Expansion:
        """Compute the gradient of ``loss`` at ``weights``, and set up the Hessian-vector product there."""
        layout = Layout.of(weights, uncompressed=())
        model = {slot.name: weights[slot.name].detach() for slot in layout.compressed}
        counters = {slot.name: weights[slot.name] for slot in layout.uncompressed}
        device = model[layout.compressed[0].name].device

        def flat(arrays: Mapping[str, Tensor]) -> Tensor:
            return layout.flatten(arrays, torch.empty(layout.dim, dtype=layout.working_dtype, device=device))

        def of_floating(arrays: dict[str, Tensor]) -> Tensor:
            return loss({**arrays, **counters})

        gradients, pulled_back = vjp(grad(of_floating), model)[:2]

        def product(v: Tensor) -> Tensor:
            (along,) = pulled_back(layout.split(v))  # v^T H, which is H v: a Hessian is symmetric
            return flat(along)

        return cls(flat(gradients), product, lambda p: layout.join(flat(model) - p, counters))

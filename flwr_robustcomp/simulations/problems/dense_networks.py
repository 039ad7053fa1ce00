"""The gradients of a dense network for several nodes at once, which share one pass through autograd.

A node's gradient must not depend on the nodes beside it, or the engines would give different curves. So each node has its own
matrix products, whose shapes depend on that node alone. BLAS also rounds by the alignment of a matrix, which is kept equal too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

__all__ = ["can_stack", "stacked_gradients", "stacks_of"]

_LINE = 16
"""A node's examples are padded to a multiple of this, so that its activations begin at a cache line."""

_VECTOR = 4
"""The float32 entries in 16 bytes. Some kernels round differently if their output is not aligned to that."""

_INPUTS = 1 << 20
"""The most inputs of several nodes in one call. More would leave the cache, and have no overhead worth sharing."""


def can_stack(module: nn.Module) -> bool:
    """Whether `stacked_gradients` gives a node the same bits beside other nodes as alone.

    A GPU may choose its kernel by the number of nodes. So does the CPU for a matrix with a single row or column.
    """
    matrices = [array for array in module.parameters() if array.ndim == 2]
    return all(matrix.is_cpu and min(matrix.shape) > 1 and matrix.numel() % _VECTOR == 0 for matrix in matrices)


def stacks_of(sizes: Sequence[int], features: int) -> Iterator[tuple[int, list[int]]]:
    """Group nodes by their number of examples; yield that number, and the places of the nodes that share a call."""
    by_size: dict[int, list[int]] = {}
    for place, size in enumerate(sizes):
        by_size.setdefault(size, []).append(place)
    for size, places in by_size.items():
        most = max(1, _INPUTS // (size * features))
        for start in range(0, len(places), most):
            yield size, places[start : start + most]


def stacked_gradients(module: nn.Module, images: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Return the gradients of the mean cross-entropy of k nodes with n examples each, stacked to shape (k, ...).

    ``module`` is a sequence of a `Flatten`, linear layers and elementwise activations, and holds the weights. ``images`` has
    shape (k, n, ...), and ``labels`` shape (k, n).
    """
    k, n = labels.shape
    copies = {name: array.detach().expand(k, *array.shape).requires_grad_() for name, array in module.named_parameters()}
    x = images.flatten(2)
    if n % _LINE:
        x = functional.pad(x, (0, 0, 0, -n % _LINE))
    x = x.mT  # (k, features, examples)
    for name, layer in module.named_children():
        if isinstance(layer, nn.Linear):
            x = torch.baddbmm(copies[f"{name}.bias"][:, :, None], copies[f"{name}.weight"], x)
        elif not isinstance(layer, nn.Flatten):
            x = layer(x)
    logits = x.mT[:, :n].flatten(0, 1)
    loss = functional.cross_entropy(logits, labels.flatten(), reduction="sum") / n
    return dict(zip(copies, torch.autograd.grad(loss, [*copies.values()]), strict=True))

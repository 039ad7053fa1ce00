"""Phase retrieval: a non-convex problem whose starting point traps gradient descent and Newton's method."""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.base import Relabel
from flwr_robustcomp.simulations.problems.limits import check_matrix, rows_per_node
from flwr_robustcomp.simulations.problems.second_order import Order, SecondOrder

__all__ = ["PhaseRetrieval"]


class PhaseRetrieval(SecondOrder):
    """Non-convex phase retrieval: nodes minimise the mean of (<a, w>^2 - <a, w*>^2)^2 / 4 over standard normal rows a.

    Parameters
    ----------
    nodes, seed : int
        The number of nodes, and the seed of the rows and of the unit vector w*.
    samples, dimension : int
        The total number of rows, a multiple of ``nodes``, and the number of columns.
    training, damping, smoothness
        As for `SecondOrder`.

    Notes
    -----
    The metric is ``error``, the distance from the model w to the nearer of the two true solutions, w* and -w*.

    Training starts at w = 0, a local maximum with zero gradient, where gradient descent and Newton's method are stuck. Near w*,
    the Hessian of the expected loss has a Lipschitz constant of up to 18, which is the default ``smoothness`` for "cubic".
    """

    metric = "error"
    better = "lower"

    def __init__(
        self,
        nodes: int,
        seed: int,
        *,
        samples: int = 4000,
        dimension: int = 10,
        training: Order = "gradient",
        damping: float = 0.0,
        smoothness: float = 18.0,
    ) -> None:
        super().__init__(training, damping, smoothness)
        self._seed = seed
        self._rows = rows_per_node(samples, dimension, nodes)
        direction = torch.from_numpy(generator(seed, "phase retrieval solution").standard_normal(dimension))
        self._solution = functional.normalize(direction, dim=0)
        self._features = functools.lru_cache(maxsize=None)(self._draw)

    @property
    def dimension(self) -> int:
        """The number of model parameters."""
        return len(self._solution)

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the full-batch gradient of the node's local loss."""
        return {"w": self._gradient(self._features(partition), model["w"])}

    def hessian(self, partition: int, model: dict[str, Tensor]) -> Tensor:
        """Return the node's Hessian: the mean of (3 <a, w>^2 - <a, w*>^2) a a^T over its rows a."""
        return self._hessian(self._features(partition), model["w"])

    def at_root(self, samples: int, model: dict[str, Tensor]) -> tuple[float, Tensor, Tensor]:
        """Return the loss, gradient and Hessian on the server's own ``samples`` clean rows, which are drawn like a node's."""
        a, w = self._rows_of(generator(self._seed, "root sample"), samples), model["w"]
        return float(self._off(a, w).square().mean()) / 4, self._gradient(a, w), self._hessian(a, w)

    def num_examples(self, partition: int) -> int:
        """Return the number of rows per node."""
        return self._rows

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return the model's distance from the nearer of the two true solutions, w* and -w*."""
        return {"error": min(float((model["w"] - sign * self._solution).norm()) for sign in (-1, 1))}

    def _off(self, a: Tensor, w: Tensor) -> Tensor:
        return (a @ w).square() - (a @ self._solution).square()  # (n,)

    def _gradient(self, a: Tensor, w: Tensor) -> Tensor:
        return (self._off(a, w) * (a @ w)) @ a / len(a)

    def _hessian(self, a: Tensor, w: Tensor) -> Tensor:
        return (a.T * (self._off(a, w) + 2 * (a @ w).square())) @ a / len(a)

    def _draw(self, partition: int) -> Tensor:
        return self._rows_of(generator(self._seed, "phase retrieval rows", partition=partition), self._rows)

    def _rows_of(self, rng: np.random.Generator, rows: int) -> Tensor:
        check_matrix(rows, self.dimension)
        return torch.from_numpy(rng.standard_normal((rows, self.dimension)))

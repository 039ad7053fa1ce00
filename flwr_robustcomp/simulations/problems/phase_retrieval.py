"""Phase retrieval: a loss that is not convex, and a start that gradients and Newton directions never leave."""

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
    """Every node minimises the mean of (<a, w>^2 - <a, w*>^2)^2 / 4 over its rows a, which are standard normal; ||w*|| = 1.

    Parameters
    ----------
    nodes : int
        m.
    seed : int
        Of the rows and w*.
    samples : int
        N, a multiple of m.
    dimension : int
        d.
    training, damping, smoothness
        As for `SecondOrder`.

    Notes
    -----
    The metric is ``error``, the distance from w_t to the nearer of w* and -w*, which no <a, w>^2 tells apart.

    *The start.* At w_0 = 0 every gradient is zero and every Hessian is negative. Gradients and Newton directions stay there.
    Near w*, the second derivative of the expected loss changes by up to 18 per unit of length: a ``smoothness`` for "cubic".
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
        """Number of coordinates of ``w``."""
        return len(self._solution)

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the gradient of F_i."""
        return {"w": self._gradient(self._features(partition), model["w"])}

    def hessian(self, partition: int, model: dict[str, Tensor]) -> Tensor:
        """Return the mean of (3 <a, w>^2 - <a, w*>^2) a a^T."""
        return self._hessian(self._features(partition), model["w"])

    def at_root(self, samples: int, model: dict[str, Tensor]) -> tuple[float, Tensor, Tensor]:
        """Return them for rows of the server's own, drawn as a node's are."""
        a, w = self._rows_of(generator(self._seed, "root sample"), samples), model["w"]
        return float(self._off(a, w).square().mean()) / 4, self._gradient(a, w), self._hessian(a, w)

    def num_examples(self, partition: int) -> int:
        """Return n = N / m."""
        return self._rows

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return the distance from the nearer solution."""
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

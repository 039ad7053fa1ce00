"""Ill-conditioned least squares, on which gradient descent is slow and Newton's method is not."""

from __future__ import annotations

import functools
import math

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.base import Relabel
from flwr_robustcomp.simulations.problems.limits import MAX_PARAMETERS, check_matrix, check_size, rows_per_node
from flwr_robustcomp.simulations.problems.second_order import Order, SecondOrder

__all__ = ["IllConditioned"]


class IllConditioned(SecondOrder):
    """Least squares in float64 with an ill-conditioned feature covariance S.

    Node i minimises (1/2n) ||A_i (w - w*)||^2, where w* is the true solution, and the n rows of A_i are drawn from N(0, S).

    Parameters
    ----------
    nodes, seed : int
        The number of nodes, and the seed of A and w*.
    samples, dimension : int
        The total number of rows, a multiple of ``nodes``, and the number of columns.
    condition : float
        The condition number of S, whose diagonal falls geometrically from 1 to 1 / condition.
    training, damping, smoothness
        As for `SecondOrder`.

    Notes
    -----
    Training starts at w = 0. The metric is ``gradient_norm`` = ||S (w - w*)||_2, the gradient norm of the expected loss. A node
    with fewer rows than columns has a singular Hessian, and needs ``damping`` to take the minimum-norm step.
    """

    metric = "gradient_norm"
    better = "lower"

    def __init__(
        self,
        nodes: int,
        seed: int,
        *,
        samples: int = 4000,
        dimension: int = 50,
        condition: float = 1000.0,
        training: Order = "gradient",
        damping: float = 0.0,
        smoothness: float = 1.0,
    ) -> None:
        super().__init__(training, damping, smoothness)
        self.rows = rows_per_node(samples, dimension, nodes)
        check_size(f"problem.dimension = {dimension}", dimension**2, MAX_PARAMETERS, "entries of a Hessian")
        require(1 <= condition < math.inf, "problem.condition", condition, "at least 1 and finite")
        self._seed = seed
        self._variances = torch.logspace(0, -math.log10(condition), dimension, dtype=torch.float64, device="cpu")
        self._solution = torch.from_numpy(generator(seed, "ill-conditioned solution").standard_normal(dimension))
        self._hessian = functools.lru_cache(maxsize=None)(self._draw)
        self._root = functools.lru_cache(maxsize=1)(self._draw_root)

    @property
    def dimension(self) -> int:
        """The number of model parameters."""
        return len(self._solution)

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the node's gradient, H_i (w - w*), where H_i is its Hessian and w* the true solution."""
        return {"w": self._hessian(partition) @ (model["w"] - self._solution)}

    def hessian(self, partition: int, model: dict[str, Tensor]) -> Tensor:
        """Return the node's Hessian, A_i^T A_i / n for its n data rows A_i."""
        return self._hessian(partition)

    def at_root(self, samples: int, model: dict[str, Tensor]) -> tuple[float, Tensor, Tensor]:
        """Return the loss, gradient and Hessian on the server's own ``samples`` clean rows, which are drawn like a node's."""
        hessian, away = self._root(samples), model["w"] - self._solution
        gradient = hessian @ away
        return float(away @ gradient) / 2, gradient, hessian

    def num_examples(self, partition: int) -> int:
        """Return the number of rows per node."""
        return self.rows

    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return the norm of the expected loss's gradient, and the distance from the true solution."""
        away = model["w"] - self._solution
        return {"gradient_norm": float((self._variances * away).norm()), "error": float(away.norm())}

    def _draw(self, partition: int) -> Tensor:
        return self._hessian_of(generator(self._seed, "ill-conditioned rows", partition=partition), self.rows)

    def _draw_root(self, samples: int) -> Tensor:
        return self._hessian_of(generator(self._seed, "root sample"), samples)

    def _hessian_of(self, rng: np.random.Generator, rows: int) -> Tensor:
        check_matrix(rows, self.dimension)
        a = torch.from_numpy(rng.standard_normal((rows, len(self._solution)))) * self._variances.sqrt()
        return a.T @ a / rows

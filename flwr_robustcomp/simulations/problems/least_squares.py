"""The paper's regression problem (section 7): w* = argmin ||Aw - b||_2 with b = A w*."""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.base import FullBatch, Relabel
from flwr_robustcomp.simulations.problems.limits import check_matrix, rows_per_node


class LeastSquares(FullBatch):
    """The paper's linear regression in float64: node i minimises (1/2n) ||A_i w - b_i||^2 over n Gaussian rows.

    Parameters
    ----------
    nodes, seed : int
        The number of nodes, and the seed of A and w*. Each partition has its own generator, so a worker draws only its rows.
    samples, dimension : int
        The total number of rows, a multiple of ``nodes``, and the number of columns.

    Notes
    -----
    The targets are b_i = A_i w* for a true solution w*. Training starts at w = 0, and the metric is ``error`` = ||w - w*||_2.
    The server's clean data are separate rows, drawn like a node's.
    """

    metric = "error"
    better = "lower"
    labelled = False

    def __init__(self, nodes: int, seed: int, *, samples: int = 4000, dimension: int = 1000) -> None:
        self.rows = rows_per_node(samples, dimension, nodes)
        self.dimension = dimension
        self._seed = seed
        self._solution = generator(seed, "least-squares solution").standard_normal(dimension)
        self._share = functools.lru_cache(maxsize=None)(self._draw)
        self._root = functools.lru_cache(maxsize=1)(self._draw_root)

    def initial(self) -> dict[str, Tensor]:
        """Return the initial model, w = 0."""
        return {"w": torch.zeros(self.dimension, dtype=torch.float64, device="cpu")}

    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the node's gradient, (1/n) A_i^T (A_i w - b_i)."""
        return self._gradient(*self._share(partition), model)

    def train_root(self, samples: int, model: dict[str, Tensor], round_: int, epochs: int = 1) -> dict[str, Tensor]:
        """Return the gradient on the server's own ``samples`` clean rows; ``round_`` and ``epochs`` are ignored."""
        return self._gradient(*self._root(samples), model)

    @np.errstate(over="ignore", invalid="ignore")
    def root_loss(self, samples: int, model: dict[str, Tensor]) -> float:
        """Return half the mean squared error on the server's own ``samples`` clean rows."""
        a, b = self._root(samples)
        return float(np.square(a @ model["w"].numpy() - b).mean() / 2)

    def num_examples(self, partition: int) -> int:
        """Return the number of rows per node."""
        return self.rows

    @np.errstate(over="ignore", invalid="ignore")
    def evaluate(self, model: dict[str, Tensor]) -> dict[str, float]:
        """Return ``error``, the l2 distance from the true solution."""
        return {"error": float(np.linalg.norm(model["w"].numpy() - self._solution))}

    def _draw(self, partition: int) -> tuple[np.ndarray, np.ndarray]:
        return self._rows(generator(self._seed, "least-squares rows", partition=partition), self.rows)

    def _draw_root(self, samples: int) -> tuple[np.ndarray, np.ndarray]:
        return self._rows(generator(self._seed, "root sample"), samples)

    def _rows(self, rng: np.random.Generator, count: int) -> tuple[np.ndarray, np.ndarray]:
        check_matrix(count, self.dimension)
        a = rng.standard_normal((count, self.dimension))
        return a, a @ self._solution

    @staticmethod
    @np.errstate(over="ignore", invalid="ignore")  # a run that diverges shows in its curve
    def _gradient(a: np.ndarray, b: np.ndarray, model: dict[str, Tensor]) -> dict[str, Tensor]:
        residual = a @ model["w"].numpy()  # (n,)
        residual -= b
        residual /= len(b)
        return {"w": torch.from_numpy(residual @ a)}

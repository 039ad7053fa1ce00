"""Problems whose nodes can compute their Hessian: the base, ill-conditioned least squares and phase retrieval."""

from __future__ import annotations

import functools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Literal, get_args

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from flwr_robustcomp.clients.research.second_order import check_newton, check_smoothness, cubic_direction, newton_direction
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.problems.base import Relabel
from flwr_robustcomp.simulations.problems.limits import MAX_PARAMETERS, check_matrix, check_size, rows_per_node
from flwr_robustcomp.strategies.research.byz_ef21 import HESSIAN

Order = Literal["gradient", "newton", "cubic", "hessian"]
"""The content of a node's reply: the full-batch gradient, weights after a Newton or cubic step, or gradient and Hessian."""


class SecondOrder(ABC):
    """Base class of problems with one float64 weight vector ``w`` and a Hessian that fits in memory.

    Parameters
    ----------
    training : {"gradient", "newton", "cubic", "hessian"}
        A node replies with its gradient g, the Newton iterate w - (H + lambda I)^-1 g, w minus `cubic_direction`, or g and its
        Hessian H (for the strategy `FedNL`).
    damping : float
        The damping lambda of "newton".
    smoothness : float
        The Hessian's Lipschitz constant M, for "cubic".

    Notes
    -----
    Newton and cubic replies need no special strategy: `CompressionMod` compresses global minus local weights, which is the step
    direction. With `NormThreshold`, "newton" is COMRADE (Ghosh, Maity and Mazumdar 2020), and "cubic" is the method of Ghosh,
    Maity, Mazumdar and Ramchandran (2021). The strategy's ``step_size`` is then 1.
    """

    labelled = False

    def __init__(self, training: Order, damping: float, smoothness: float = 1.0) -> None:
        require(training in get_args(Order), "problem.training", training, f"one of {', '.join(get_args(Order))}")
        check_newton(damping)
        check_smoothness(smoothness)
        self.training = training
        self.damping = damping
        self.smoothness = smoothness
        self.reply: Reply = "weights" if training in ("newton", "cubic") else "update"

    @property
    @abstractmethod
    def dimension(self) -> int:
        """The number of model parameters."""

    def initial(self) -> dict[str, Tensor]:
        """Return the initial model, w = 0, plus a zero Hessian array if the nodes send Hessians."""
        if self.training != "gradient":
            check_size(f"problem.training = {self.training!r}", self.dimension**2, MAX_PARAMETERS, "entries of a Hessian")
        w = torch.zeros(self.dimension, dtype=torch.float64, device="cpu")
        return {"w": w, HESSIAN: w.new_zeros(len(w), len(w))} if self.training == "hessian" else {"w": w}

    @abstractmethod
    def gradient(self, partition: int, model: dict[str, Tensor], relabel: Relabel) -> dict[str, Tensor]:
        """Return the full-batch gradient of the node's local loss."""

    @abstractmethod
    def hessian(self, partition: int, model: dict[str, Tensor]) -> Tensor:
        """Return the Hessian of the node's local loss, shape (d, d). In these problems it does not depend on the labels."""

    def train(self, partition: int, model: dict[str, Tensor], relabel: Relabel, round_: int) -> dict[str, Tensor]:
        """Return a node's gradient, its weights after a Newton or cubic step, or gradient and Hessian, as ``training`` says."""
        return self._replied(model, self.gradient(partition, model, relabel)["w"], lambda: self.hessian(partition, model))

    def train_root(self, samples: int, model: dict[str, Tensor], round_: int, epochs: int = 1) -> dict[str, Tensor]:
        """Train like a node on the server's ``samples`` clean examples; return the reply's arrays. ``epochs`` is ignored."""
        _, gradient, hessian = self.at_root(samples, model)
        return self._replied(model, gradient, lambda: hessian)

    def root_loss(self, samples: int, model: dict[str, Tensor]) -> float:
        """Return the loss on the server's clean data set of ``samples`` examples."""
        return self.at_root(samples, model)[0]

    @abstractmethod
    def at_root(self, samples: int, model: dict[str, Tensor]) -> tuple[float, Tensor, Tensor]:
        """Return loss, gradient, shape (d,), and Hessian, shape (d, d), on the server's ``samples`` clean examples."""

    def _replied(self, model: dict[str, Tensor], gradient: Tensor, hessian: Callable[[], Tensor]) -> dict[str, Tensor]:
        if self.training == "gradient":
            return {"w": gradient}
        if self.training == "hessian":
            return {"w": gradient, HESSIAN: hessian()}
        if self.training == "cubic":
            return {"w": model["w"] - cubic_direction(gradient, hessian(), smoothness=self.smoothness)}
        return {"w": model["w"] - newton_direction(gradient, hessian(), damping=self.damping)}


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

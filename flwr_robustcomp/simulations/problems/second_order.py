"""Problems whose nodes can compute their Hessian, and reply with a second-order step instead of a gradient."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Literal, get_args

import torch
from torch import Tensor

from flwr_robustcomp.clients.second_order.cubic import check_smoothness, cubic_direction
from flwr_robustcomp.clients.second_order.newton import check_newton, newton_direction
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.problems.base import Relabel
from flwr_robustcomp.simulations.problems.limits import MAX_PARAMETERS, check_size
from flwr_robustcomp.strategies.research.fed_nl import HESSIAN

__all__ = ["Order", "SecondOrder"]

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

"""Server optimisers: plain, momentum, Adam and damped Newton steps."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.compressors import vector_norm
from flwr_robustcomp.errors import require

__all__ = [
    "LARGEST_STEP",
    "Adagrad",
    "Adam",
    "DampedNewton",
    "Momentum",
    "Plain",
    "ServerStep",
    "StepState",
    "Yogi",
    "check_step_size",
    "check_vectors",
]


def check_vectors(what: str, vectors: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
    """Raise `ConfigurationError` unless a checkpoint's vectors are finite, and have one length and a floating dtype.

    ``d`` and ``dtype`` are given where the model is known. A sum with another vector would fail in the middle of a round, be
    broadcast to other lengths, or leave all later rounds without a step.
    """
    for name, vector in vectors.items():
        length = next(iter(vectors.values())).numel() if d is None else d
        require(tuple(vector.shape) == (length,), f"shape of {what} {name!r}", tuple(vector.shape), f"({length},)")
        fits = vector.dtype.is_floating_point if dtype is None else vector.dtype == dtype
        require(fits, f"dtype of {what} {name!r}", str(vector.dtype), str(dtype or "floating"))
        require(bool(torch.isfinite(vector).all()), f"{what} {name!r}", "NaN or inf", "finite")


StepState = dict[str, Tensor]
"""What a step carries to the next round: vectors of shape (d,), by name; empty at the start."""


LARGEST_STEP = torch.finfo(torch.float32).max
"""A larger gamma cannot multiply a float32 vector: torch refuses it, in the middle of a round."""


def check_step_size(step_size: float) -> None:
    """Raise `ConfigurationError` unless gamma is a positive number that a float32 vector can be multiplied by."""
    require(0 < step_size <= LARGEST_STEP, "step_size", step_size, f"positive and at most {LARGEST_STEP:.2g}")


@dataclass(frozen=True)
class ServerStep(ABC):
    """From the aggregated update to what is subtracted from w_t; state comes in and goes out.

    Parameters
    ----------
    step_size : float
        gamma, positive.

    Attributes
    ----------
    carries : tuple of str, or None
        Names of the vectors that it carries; None for a step of your own whose state nothing is known of.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.strategies import ServerStep
    >>> class SignStep(ServerStep):
    ...     def apply(self, update, state, round_):
    ...         return update.sign() * self.step_size, state
    >>> SignStep(0.5).apply(torch.tensor([3.0, -2.0]), {}, 1)
    (tensor([ 0.5000, -0.5000]), {})
    """

    carries: ClassVar[tuple[str, ...] | None] = None

    step_size: float = 1.0

    def __post_init__(self) -> None:
        check_step_size(self.step_size)

    @abstractmethod
    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Return what to subtract from w_t, shape (d,), and the state for the next round.

        Parameters
        ----------
        update : Tensor, shape (d,)
            The aggregate of x = w_t - w_local; may be written to.
        state : dict of str to Tensor
            What the last call returned.
        round_ : int
            The server round, from 1.
        """

    def check_state(self, state: StepState, d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Refuse a state from a checkpoint that `apply` cannot have returned; the empty one is the start's.

        Parameters
        ----------
        state : dict of str to Tensor
            As it was read.
        d : int, optional
            Length of its vectors, where the model is known.
        dtype : torch.dtype, optional
            Of its vectors, where the model is known.

        Raises
        ------
        ConfigurationError
            If a vector is missing or one too many, or is no finite vector of this length and dtype.
        """
        if self.carries is None or not state:
            return
        require(set(state) == set(self.carries), "what the step carries", sorted(state), f"{list(self.carries)}")
        check_vectors("the step's", state, d, dtype)


@dataclass(frozen=True)
class Plain(ServerStep):
    """w_{t+1} = w_t - gamma x.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.strategies import Plain
    >>> Plain(0.5).apply(torch.tensor([2.0]), {}, 1)
    (tensor([1.]), {})
    """

    carries: ClassVar[tuple[str, ...] | None] = ()

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Scale."""
        return update.mul_(self.step_size), state


@dataclass(frozen=True)
class Momentum(ServerStep):
    """u <- beta u + x, w_{t+1} = w_t - gamma u: the semantics of Flower's FedAvgM.

    Parameters
    ----------
    beta : float
        In [0, 1).

    Notes
    -----
    Hsu et al. 2019. u starts as the first round's x.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, Momentum, RobustCompressed
    >>> RobustCompressed(compressor=L1Sign(), trim=0.2, step=Momentum(0.5, beta=0.8)).step
    Momentum(step_size=0.5, beta=0.8)
    """

    carries: ClassVar[tuple[str, ...] | None] = ("momentum",)

    beta: float = 0.9

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 <= self.beta < 1, "beta", self.beta, "in [0, 1)")

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Accumulate, then scale."""
        momentum = update if "momentum" not in state else update.add_(state["momentum"], alpha=self.beta)
        return momentum * self.step_size, {"momentum": momentum}


@dataclass(frozen=True)
class Adam(ServerStep):
    """m <- b1 m + (1 - b1) x, v <- b2 v + (1 - b2) x^2, w_{t+1} = w_t - gamma_t m / (sqrt(v) + tau): Flower's FedAdam.

    Parameters
    ----------
    step_size : float
        eta; gamma_t = eta sqrt(1 - b2^(t+1)) / (1 - b1^(t+1)) in round t, as Flower counts.
    beta_1, beta_2 : float
        In [0, 1).
    tau : float
        Positive; bounds the step where v is small.

    Notes
    -----
    Reddi et al. 2021, Algorithm 2.

    Examples
    --------
    >>> from flwr_robustcomp import Adam, L1Sign, RobustCompressed
    >>> RobustCompressed(compressor=L1Sign(), trim=0.2, step=Adam(0.01)).step
    Adam(step_size=0.01, beta_1=0.9, beta_2=0.99, tau=0.001)
    """

    carries: ClassVar[tuple[str, ...] | None] = ("first", "second")

    step_size: float = 0.1
    beta_1: float = 0.9
    beta_2: float = 0.99
    tau: float = 1e-3

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 <= self.beta_1 < 1, "beta_1", self.beta_1, "in [0, 1)")
        require(0 <= self.beta_2 < 1, "beta_2", self.beta_2, "in [0, 1)")
        require(self.tau > 0 and math.isfinite(self.tau), "tau", self.tau, "positive and finite")

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Update both moments, then divide."""
        first = state["first"] if state else torch.zeros_like(update)
        second = state["second"] if state else torch.zeros_like(update)
        first = self.beta_1 * first + (1 - self.beta_1) * update
        second = self.beta_2 * second + (1 - self.beta_2) * update.square()
        correction = math.sqrt(1 - self.beta_2 ** (round_ + 1)) / (1 - self.beta_1 ** (round_ + 1))
        return first / (second.sqrt() + self.tau) * (self.step_size * correction), {"first": first, "second": second}

    def check_state(self, state: StepState, d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Ask also for a second moment that has a root."""
        super().check_state(state, d, dtype)
        require(not state or bool((state["second"] >= 0).all()), "the step's 'second'", "a negative entry", "at least 0")


@dataclass(frozen=True)
class Adagrad(Adam):
    """Flower's FedAdagrad (Reddi et al. 2021, Algorithm 2): v sums the squares, and there is no bias correction."""

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Update both moments, then divide."""
        first = self.beta_1 * state.get("first", 0.0) + (1 - self.beta_1) * update
        second = self._second_moment(state.get("second", 0.0), update.square())
        return self.step_size * first / (second.sqrt() + self.tau), {"first": first, "second": second}

    def _second_moment(self, previous: Tensor | float, square: Tensor) -> Tensor:
        return square + previous


class Yogi(Adagrad):
    """Flower's FedYogi: v moves towards x^2 by (1 - b2) x^2."""

    def _second_moment(self, previous: Tensor | float, square: Tensor) -> Tensor:
        return (1 - self.beta_2) * square * (square - previous).sign() + previous


@dataclass(frozen=True)
class DampedNewton(ServerStep):
    """w_{t+1} = w_t - gamma ln(1 + r) / r p with r = M ||p||_2: a full step near the minimum, a short one far from it.

    Parameters
    ----------
    step_size : float
        gamma, 1 for the guarantee.
    smoothness : float
        M, how fast the Hessian can change: the largest ||a||_2 among examples of logistic regression, near 0 for quadratics.

    Notes
    -----
    *Guarantee.* Where |D^3 f(w)[u, u, v]| <= M <u, H(w) u> ||v||_2 and p is the Newton direction, the loss falls in every round
    from any start (Sun and Tran-Dinh 2019, Theorem 2 with nu = 2). It follows from f(w - s p) <= f(w) + <g, p> (-s + (e^(s r) -
    s r - 1) / r^2), which is least at this s. A plain Newton step can diverge.

    *No Byzantine client can stall it.* Backtracking asks for losses, and who reports a false one can shrink every step. This
    step looks at the aggregate alone, which a norm filter keeps as short as the longest honest direction. So the factor is at
    least the one for that direction.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.strategies import DampedNewton
    >>> DampedNewton(smoothness=1.0).apply(torch.tensor([3.0, 4.0]), {}, 1)[0].norm()
    tensor(1.7918)
    """

    carries: ClassVar[tuple[str, ...] | None] = ()

    smoothness: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.smoothness < math.inf, "smoothness", self.smoothness, "positive and finite")

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Shorten, then scale."""
        reach = self.smoothness * vector_norm(update, 2)
        return update.mul_(self.step_size * (math.log1p(reach) / reach if reach > 0 else 1.0)), state

"""Server optimisers: plain, momentum, Nesterov, Adam and damped Newton steps."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.ops.norms import vector_norm


def check_vectors(what: str, vectors: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
    """Raise `ConfigurationError` unless a checkpoint's vectors are finite, floating-point and of equal length.

    Pass ``d`` and ``dtype`` if the model is known. A bad vector would fail mid-round, broadcast, or block all later steps.
    """
    for name, vector in vectors.items():
        length = next(iter(vectors.values())).numel() if d is None else d
        require(tuple(vector.shape) == (length,), f"shape of {what} {name!r}", tuple(vector.shape), f"({length},)")
        fits = vector.dtype.is_floating_point if dtype is None else vector.dtype == dtype
        require(fits, f"dtype of {what} {name!r}", str(vector.dtype), str(dtype or "floating"))
        require(bool(torch.isfinite(vector).all()), f"{what} {name!r}", "NaN or inf", "finite")


StepState = dict[str, Tensor]
"""A server optimiser's state between rounds: named vectors of shape (d,). It starts empty."""


LARGEST_STEP = torch.finfo(torch.float32).max
"""The largest valid step size. torch raises if a float32 vector is multiplied by a larger scalar."""


def check_step_size(step_size: float) -> None:
    """Raise `ConfigurationError` unless the step size is positive and fits in float32."""
    require(0 < step_size <= LARGEST_STEP, "step_size", step_size, f"positive and at most {LARGEST_STEP:.2g}")


@dataclass(frozen=True)
class ServerStep(ABC):
    """Base class of server optimisers, which turn the aggregated update into the step that is subtracted from the model.

    Parameters
    ----------
    step_size : float
        gamma, positive.

    Attributes
    ----------
    carries : tuple of str, or None
        The names of the state vectors; None disables the validation of checkpoint state.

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
        """Return the step to subtract from the model, shape (d,), and the optimiser state for the next round.

        ``update`` is the aggregate of x = w_t - w_local, shape (d,), and may be overwritten. ``state`` comes from the previous
        call. ``round_`` counts from 1.
        """

    def check_state(self, state: StepState, d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Raise `ConfigurationError` unless a checkpoint's optimiser state is empty, or has exactly the vectors in `carries`.

        The vectors must be finite, and match the model's length ``d`` and ``dtype`` if these are given.
        """
        if self.carries is None or not state:
            return
        require(set(state) == set(self.carries), "what the step carries", sorted(state), f"{list(self.carries)}")
        check_vectors("the step's", state, d, dtype)


@dataclass(frozen=True)
class Plain(ServerStep):
    """Server SGD without momentum: w_{t+1} = w_t - gamma x, for the aggregated update x and the step size gamma.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.strategies import Plain
    >>> Plain(0.5).apply(torch.tensor([2.0]), {}, 1)
    (tensor([1.]), {})
    """

    carries: ClassVar[tuple[str, ...] | None] = ()

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Return the update times the step size, and the unchanged state."""
        return update.mul_(self.step_size), state


@dataclass(frozen=True)
class Momentum(ServerStep):
    """Server momentum, as in Flower's FedAvgM (Hsu et al. 2019).

    u <- beta u + x, and w_{t+1} = w_t - gamma u, for the aggregated update x and step size gamma. u starts as the first x.

    Parameters
    ----------
    beta : float
        In [0, 1).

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
        """Add the update to the decayed momentum; return that times the step size, and the new state."""
        momentum = update if "momentum" not in state else update.add_(state["momentum"], alpha=self.beta)
        return momentum * self.step_size, {"momentum": momentum}


@dataclass(frozen=True)
class Nesterov(Momentum):
    """Nesterov momentum, the outer optimiser of DiLoCo (Douillard et al. 2023), with that paper's values as defaults.

    u <- beta u + x, and w_{t+1} = w_t - gamma (x + beta u), as in ``torch.optim.SGD(nesterov=True)``; x is the aggregate.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import Nesterov
    >>> Nesterov().apply(torch.tensor([1.0]), {}, 1)
    (tensor([1.3300]), {'momentum': tensor([1.])})
    """

    step_size: float = 0.7

    def apply(self, update: Tensor, state: StepState, round_: int) -> tuple[Tensor, StepState]:
        """Add the update to the decayed momentum; return the step, which looks one round ahead, and the new state."""
        if "momentum" in state:
            momentum = update.add(state["momentum"], alpha=self.beta)
        else:
            momentum = update.clone()
        return update.add_(momentum, alpha=self.beta).mul_(self.step_size), {"momentum": momentum}


@dataclass(frozen=True)
class Adam(ServerStep):
    """Server Adam, as in Flower's FedAdam (Reddi et al. 2021, Algorithm 2).

    m <- b1 m + (1 - b1) x, v <- b2 v + (1 - b2) x^2, and w_{t+1} = w_t - gamma_t m / (sqrt(v) + tau); x is the aggregate.

    Parameters
    ----------
    step_size : float
        eta; gamma_t = eta sqrt(1 - b2^(t+1)) / (1 - b1^(t+1)) in round t, as Flower counts.
    beta_1, beta_2 : float
        In [0, 1).
    tau : float
        Positive; bounds the step where v is small.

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
        """Update both moments; return the bias-corrected Adam step and the new state."""
        first = state["first"] if state else torch.zeros_like(update)
        second = state["second"] if state else torch.zeros_like(update)
        first = self.beta_1 * first + (1 - self.beta_1) * update
        second = self.beta_2 * second + (1 - self.beta_2) * update.square()
        correction = math.sqrt(1 - self.beta_2 ** (round_ + 1)) / (1 - self.beta_1 ** (round_ + 1))
        return first / (second.sqrt() + self.tau) * (self.step_size * correction), {"first": first, "second": second}

    def check_state(self, state: StepState, d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Validate the checkpoint state, and also require a non-negative second moment."""
        super().check_state(state, d, dtype)
        require(not state or bool((state["second"] >= 0).all()), "the step's 'second'", "a negative entry", "at least 0")


@dataclass(frozen=True)
class DampedNewton(ServerStep):
    """A damped step along the aggregated Newton direction p: full near the minimum, and shorter far from it.

    w_{t+1} = w_t - gamma ln(1 + r) / r p, with r = M ||p||_2.

    Parameters
    ----------
    step_size : float
        gamma, 1 for the guarantee.
    smoothness : float
        M, how fast the Hessian can change: the largest feature norm in logistic regression, near 0 for quadratics.

    Notes
    -----
    *Guarantee.* Let the loss f have gradient g and Hessian H, with |D^3 f(w)[u, u, v]| <= M <u, H(w) u> ||v||_2. If p is the
    Newton direction, f falls in every round from any start (Sun and Tran-Dinh 2019, Theorem 2 with nu = 2). The factor s of p
    minimises the bound f(w - s p) <= f(w) + <g, p> (-s + (e^(s r) - s r - 1) / r^2). A plain Newton step can diverge.

    *Robustness.* A client could stall a backtracking search by reporting false losses. This step uses only the aggregate, which
    a norm filter bounds by the longest honest direction. So it is damped no more than that direction would be.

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
        """Return step_size * ln(1 + r) / r * update, where r = smoothness * ||update||, and the unchanged state."""
        r = self.smoothness * vector_norm(update, 2)
        return update.mul_(self.step_size * (math.log1p(r) / r if r > 0 else 1.0)), state

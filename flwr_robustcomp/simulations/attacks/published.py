"""Colluding attacks from the literature: a little is enough, inner-product manipulation, min-max, min-sum and mimic."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import Any, ClassVar, Literal, get_args

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen

__all__ = ["Direction", "InnerProduct", "LittleIsEnough", "Memory", "Mimic", "MinMax", "MinSum", "largest_z"]


@dataclass(frozen=True)
class LittleIsEnough(Collusion):
    """Send mean - z * std, coordinate by coordinate (Baruch et al. 2019, Algorithm 3).

    Parameters
    ----------
    z : float, optional
        How many standard deviations; by default `largest_z` of the round's m and b.

    Notes
    -----
    Meant against medians and trimmed means, where s honest nodes beyond the crafted value make a majority with it. Against norm
    thresholding what counts is the norm: ||mean - z std|| stays near the honest norms for moderate z.
    """

    z: float | None = None

    name: ClassVar[str] = "little-is-enough"

    def __post_init__(self) -> None:
        require(self.z is None or (self.z >= 0 and math.isfinite(self.z)), "z", self.z, "non-negative and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return mean - z * std."""
        z = largest_z(seen.m, seen.byzantine) if self.z is None else self.z
        return seen.mean - z * seen.spread, state


def largest_z(m: int, b: int) -> float:
    """Return z_max of the paper's Algorithm 3.

    Parameters
    ----------
    m : int
        All nodes.
    b : int
        The Byzantine ones.

    Returns
    -------
    float
        Phi^-1((m - b - s) / (m - b)) with s = floor(m/2 + 1) - b, the honest nodes that b needs for a majority. Of m - b normal
        values, s are expected beyond it. Not below 0, where even the mean has the supporters; with b a majority of its
        own, s is taken as 1.
    """
    honest = m - b
    supporters = max(1, math.floor(m / 2 + 1) - b)
    if 2 * supporters >= honest:
        return 0.0
    return NormalDist().inv_cdf((honest - supporters) / honest)


@dataclass(frozen=True)
class InnerProduct(Collusion):
    """Send -epsilon * mean (Xie et al. 2020, "Fall of empires").

    Parameters
    ----------
    epsilon : float
        Positive. The mean of all m has the inner product (h - epsilon b) / m ||mean||^2 with the honest one: negative, and the
        step ascends, for epsilon > h / b. Smaller ones slow down, and survive norm thresholds.
    """

    epsilon: float = 0.5

    name: ClassVar[str] = "inner-product"

    def __post_init__(self) -> None:
        require(self.epsilon > 0 and math.isfinite(self.epsilon), "epsilon", self.epsilon, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return -epsilon * mean."""
        return -self.epsilon * seen.mean, state


Direction = Literal["unit", "sign", "std"]
"""The perturbation p: -mean / ||mean||, -sign(mean), or minus the standard deviation by coordinate."""


@dataclass(frozen=True)
class _Perturbed(Collusion):
    """Mean + gamma p with the largest gamma that a bound on distances allows.

    Parameters
    ----------
    direction : {"unit", "sign", "std"}
        p (Shejwalkar and Houmansadr 2021).
    """

    direction: Direction = "std"

    def __post_init__(self) -> None:
        allowed = get_args(Direction)
        require(self.direction in allowed, "direction", self.direction, f"one of {', '.join(allowed)}")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return mean + gamma p."""
        mean = seen.mean
        p = _perturbation(seen, self.direction)
        if not p.any():  # the honest agree on every coordinate that p would move
            return mean, state
        centred = seen.honest - mean  # (h, d)
        gram = (centred @ centred.T).double()  # (h, h)
        squares = gram.diagonal()
        distances = (squares[:, None] + squares[None, :] - 2 * gram).clamp_(min=0)  # (h, h), squared
        gamma = self._gamma(distances, squares, (centred @ p).double(), float(p.double() @ p.double()))
        return mean + gamma * p, state

    def _gamma(self, distances: Tensor, squares: Tensor, inner: Tensor, p2: float) -> float:
        """Return the largest gamma, from ||x_i - x_j||^2, ||c_i||^2, <c_i, p> and ||p||^2, where c_i = x_i - mean."""
        raise NotImplementedError


@dataclass(frozen=True)
class MinMax(_Perturbed):
    """Stay within the largest distance between two honest vectors, from every one of them.

    Notes
    -----
    ||mean + gamma p - x_i||^2 = gamma^2 ||p||^2 - 2 gamma <c_i, p> + ||c_i||^2 <= D^2 is a quadratic inequality for each i,
    so the largest gamma is the least of h roots; the paper's search by bisection, without its tolerance. The mean lies in the
    convex hull, hence ||c_i|| <= D and every root is real and non-negative.
    """

    name: ClassVar[str] = "min-max"

    def _gamma(self, distances: Tensor, squares: Tensor, inner: Tensor, p2: float) -> float:
        slack = (distances.max() - squares).clamp_(min=0)
        return float(((inner + (inner**2 + p2 * slack).sqrt()) / p2).min())


@dataclass(frozen=True)
class MinSum(_Perturbed):
    """Stay within the largest sum of squared distances from one honest vector to the others.

    Notes
    -----
    sum_i ||mean + gamma p - x_i||^2 = h gamma^2 ||p||^2 + sum_i ||c_i||^2, the mixed term being zero, so gamma is one square
    root. The mean minimises that sum, hence the root is real.
    """

    name: ClassVar[str] = "min-sum"

    def _gamma(self, distances: Tensor, squares: Tensor, inner: Tensor, p2: float) -> float:
        slack = (distances.sum(dim=1).max() - squares.sum()).clamp_(min=0)
        return float((slack / (len(squares) * p2)).sqrt())


def _perturbation(seen: Seen, direction: Direction) -> Tensor:
    """Return p, shape (d,)."""
    if direction == "std":
        return -seen.spread
    mean = seen.mean
    if direction == "sign":
        return -torch.sign(mean)
    length = torch.linalg.vector_norm(mean)
    return -mean / length if length > 0 else torch.zeros_like(mean)


@dataclass(frozen=True)
class Memory:
    """What mimic has learnt.

    Attributes
    ----------
    rounds : int
        Rounds seen, at most the warm-up's.
    direction : Tensor or None
        z, shape (d,), of norm one: the direction in which the honest differ most.
    scores : mapping of int to float
        sum over the rounds of <z, x_i - mean> for each node.
    """

    rounds: int = 0
    direction: Tensor | None = None
    scores: Mapping[int, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Mimic(Collusion):
    """Send x_i* of the honest node i* that lies farthest along the leading direction (Karimireddy et al. 2022, section 3.2).

    Parameters
    ----------
    warmup : int
        Rounds in which z and i* are learnt, at least 1; then i* is kept. In a round without i* the next best stands in.

    Notes
    -----
    z is learnt by Oja's rule, one power iteration a round: z' is proportional to t z + sum_i <x_i - mean, z> (x_i - mean), with
    the honest vectors centred and scaled to a total square of one, so that no round outweighs another; projections are of
    these vectors too, so that a large common mean chooses nobody. Every vector sent is one that an honest node sent: no
    filter on single vectors can find it, and where nodes have the same data it does no harm.
    """

    warmup: int = 10

    name: ClassVar[str] = "mimic"

    def __post_init__(self) -> None:
        require(self.warmup >= 1, "warmup", self.warmup, "at least 1")

    def init(self) -> Memory:
        """Return an empty memory."""
        return Memory()

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the mimicked node's vector; learn while warming up."""
        memory: Memory = state
        if memory.rounds < self.warmup:
            memory = _learn(seen, memory)
        best = max(range(len(seen.nodes)), key=lambda i: abs(memory.scores.get(seen.nodes[i], 0.0)))
        return seen.honest[best].clone(), memory


def _learn(seen: Seen, memory: Memory) -> Memory:
    """Return the memory after one more round."""
    centred = seen.honest - seen.mean  # (h, d)
    total = torch.linalg.vector_norm(centred)
    if total > 0:
        centred = centred / total
    z = memory.direction
    if z is None or z.shape != centred.shape[1:]:
        z = torch.from_numpy(seen.rng.standard_normal(centred.shape[1])).to(centred.dtype)
        z /= torch.linalg.vector_norm(z)
    z = memory.rounds * z + centred.T @ (centred @ z)
    length = torch.linalg.vector_norm(z)
    z = z / length if length > 0 else z
    projections = (centred @ z).tolist()
    scores = {node: memory.scores.get(node, 0.0) + p for node, p in zip(seen.nodes, projections, strict=True)}
    return Memory(memory.rounds + 1, z, {**memory.scores, **scores})

"""Colluding attacks from the literature."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import Any, ClassVar, Literal, get_args

import torch
from torch import Tensor

from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen


@dataclass(frozen=True)
class LittleIsEnough(Collusion):
    """Send the honest mean minus z standard deviations in each coordinate (Baruch et al. 2019, Algorithm 3).

    Parameters
    ----------
    z : float, optional
        The number of standard deviations; by default `largest_z` for the round's node counts. That can be zero with few
        attackers, so set it then. A negative one adds them, as ByzFL does.

    Notes
    -----
    The attack targets medians and trimmed means: the colluders and the honest nodes beyond the crafted value form a majority.
    It also passes norm thresholds for moderate z, because ||mean - z std|| stays near the honest norms.

    ByzFL takes the sample's deviation, so its tau is -z sqrt((h - 1) / h) for h honest nodes.
    """

    z: float | None = None

    name: ClassVar[str] = "little-is-enough"

    def __post_init__(self) -> None:
        require(self.z is None or math.isfinite(self.z), "z", self.z, "finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the honest mean minus z standard deviations per coordinate, shape (d,), and ``state`` unchanged."""
        z = largest_z(seen.m, seen.byzantine) if self.z is None else self.z
        return seen.mean - z * seen.spread, state


def largest_z(m: int, b: int) -> float:
    """Return z_max of "a little is enough" (Baruch et al. 2019, Algorithm 3) for m nodes, b of them Byzantine.

    The attackers need s = max(1, floor(m/2 + 1) - b) honest nodes for a majority. Of m - b normal values, s are expected to lie
    beyond z_max = Phi^-1((m - b - s) / (m - b)). A negative result is raised to 0.
    """
    honest = m - b
    supporters = max(1, math.floor(m / 2 + 1) - b)
    if 2 * supporters >= honest:
        return 0.0
    return NormalDist().inv_cdf((honest - supporters) / honest)


@dataclass(frozen=True)
class InnerProduct(Collusion):
    """Send -epsilon times the honest mean (Xie et al. 2020, "Fall of empires").

    Parameters
    ----------
    epsilon : float
        Positive. With h honest and b Byzantine updates, the overall mean is (h - epsilon b) / (h + b) times the honest mean. So
        epsilon > h / b reverses the step. Smaller values only slow training, but pass norm thresholds.
    """

    epsilon: float = 0.5

    name: ClassVar[str] = "inner-product"

    def __post_init__(self) -> None:
        require(self.epsilon > 0 and math.isfinite(self.epsilon), "epsilon", self.epsilon, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return -epsilon times the honest mean, shape (d,), and ``state`` unchanged."""
        return -self.epsilon * seen.mean, state


Direction = Literal["unit", "sign", "std"]
"""The perturbation of min-max and min-sum: -mean / ||mean||, -sign(mean), or minus the standard deviation per coordinate."""


@dataclass(frozen=True)
class _Perturbed(Collusion):
    """Base of min-max and min-sum: send the honest mean + gamma p, with the largest gamma that a distance bound allows.

    Parameters
    ----------
    direction : {"unit", "sign", "std"}
        The perturbation p (Shejwalkar and Houmansadr 2021).
    """

    direction: Direction = "std"

    def __post_init__(self) -> None:
        allowed = get_args(Direction)
        require(self.direction in allowed, "direction", self.direction, f"one of {', '.join(allowed)}")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the honest mean plus the largest perturbation that the attack allows, shape (d,), and ``state`` unchanged."""
        mean = seen.mean
        p = _perturbation(seen, self.direction)
        if not p.any():  # the honest updates agree on every coordinate that p would move
            return mean, state
        centred = seen.honest - mean  # (h, d)
        gram = (centred @ centred.T).double()  # (h, h)
        squares = gram.diagonal()
        distances = (squares[:, None] + squares[None, :] - 2 * gram).clamp_(min=0)  # (h, h), squared
        gamma = self._gamma(distances, squares, (centred @ p).double(), float(p.double() @ p.double()))
        return mean + gamma * p, state

    def _gamma(self, distances: Tensor, squares: Tensor, inner: Tensor, p2: float) -> float:
        """Return the largest gamma for which mean + gamma p stays within the attack's distance bound.

        For honest updates x_i and c_i = x_i - mean, the arguments are ||x_i - x_j||^2, ||c_i||^2, <c_i, p> and ||p||^2.
        """
        raise NotImplementedError


@dataclass(frozen=True)
class MinMax(_Perturbed):
    """Perturb the honest mean until its distance to some honest update reaches the largest distance between honest updates.

    Notes
    -----
    The attack sends mean + gamma p. Let D be that largest distance, and c_i = x_i - mean for the honest updates x_i. Each
    honest update gives a quadratic inequality, gamma^2 ||p||^2 - 2 gamma <c_i, p> + ||c_i||^2 <= D^2. The largest gamma is the
    least of their upper roots, which Shejwalkar and Houmansadr (2021) approximate by bisection. The mean lies in the convex
    hull, so ||c_i|| <= D and these roots are real and non-negative.
    """

    name: ClassVar[str] = "min-max"

    def _gamma(self, distances: Tensor, squares: Tensor, inner: Tensor, p2: float) -> float:
        slack = (distances.max() - squares).clamp_(min=0)
        return float(((inner + (inner**2 + p2 * slack).sqrt()) / p2).min())


@dataclass(frozen=True)
class MinSum(_Perturbed):
    """Perturb the honest mean until its sum of squared distances to the honest updates equals the largest such sum among them.

    Notes
    -----
    The attack sends mean + gamma p. For h honest updates x_i and c_i = x_i - mean, its sum is h gamma^2 ||p||^2 + sum_i
    ||c_i||^2. So gamma is a square root, which is real because the mean minimises the sum.
    """

    name: ClassVar[str] = "min-sum"

    def _gamma(self, distances: Tensor, squares: Tensor, inner: Tensor, p2: float) -> float:
        slack = (distances.sum(dim=1).max() - squares.sum()).clamp_(min=0)
        return float((slack / (len(squares) * p2)).sqrt())


def _perturbation(seen: Seen, direction: Direction) -> Tensor:
    """Return the vector, shape (d,), along which the min-max and min-sum attacks shift the honest mean."""
    if direction == "std":
        return -seen.spread
    mean = seen.mean
    if direction == "sign":
        return -torch.sign(mean)
    length = torch.linalg.vector_norm(mean)
    return -mean / length if length > 0 else torch.zeros_like(mean)


@dataclass(frozen=True)
class Memory:
    """What the `Mimic` attack has learnt so far in order to choose the honest node to copy.

    Attributes
    ----------
    rounds : int
        The number of warm-up rounds so far.
    direction : Tensor or None
        The unit vector z, shape (d,), along which the honest updates vary most.
    scores : mapping of int to float
        For each node id, the sum of <z, x_i - mean> over the rounds.
    """

    rounds: int = 0
    direction: Tensor | None = None
    scores: Mapping[int, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Mimic(Collusion):
    """Copy the honest node that lies farthest along the direction of largest variance (Karimireddy et al. 2022, section 3.2).

    Parameters
    ----------
    warmup : int
        Rounds in which the direction and the node are chosen, at least 1. If that node is absent, the next best is copied.

    Notes
    -----
    The direction z is learnt by Oja's rule, one power iteration per round: z' is proportional to t z + sum_i <c_i, z> c_i. The
    c_i are the honest updates, centred so that their mean has no influence, and scaled to a total squared norm of one so that
    rounds count equally. The nodes are ranked by projections of the same c_i. Only honest updates are sent, so no filter on
    single updates can detect the attack. It is harmless on IID data.
    """

    warmup: int = 10

    name: ClassVar[str] = "mimic"

    def __post_init__(self) -> None:
        require(self.warmup >= 1, "warmup", self.warmup, "at least 1")

    def init(self) -> Memory:
        """Return the initial state, in which nothing is known about which honest node to copy."""
        return Memory()

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the update of the honest node to copy, shape (d,), and the next state. The choice is learnt during warm-up."""
        memory: Memory = state
        if memory.rounds < self.warmup:
            memory = _learn(seen, memory)
        best = max(range(len(seen.nodes)), key=lambda i: abs(memory.scores.get(seen.nodes[i], 0.0)))
        return seen.honest[best].clone(), memory


def _learn(seen: Seen, memory: Memory) -> Memory:
    """Update the mimic attack's state from one round: the direction of largest variance, and each node's score along it."""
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


_SMALLEST_LAMBDA = 1e-5

Opposed = Literal["krum", "mean"]


@dataclass(frozen=True)
class FangTrimmedMean(Collusion):
    """In each coordinate, send random values beyond the honest range, on the side that opposes the mean (Fang et al. 2020).

    Parameters
    ----------
    factor : float
        The paper's b, above 1. A value lies between the last honest one and b times or 1 / b times that, whichever is outside.

    Notes
    -----
    A trimmed mean or median then cuts honest values on one side only. The paper states the intervals for weights. Here they
    apply to updates, as in Blades, whose attackers all send one draw. FLPoison and BackFed lack this attack.
    """

    factor: float = 2.0

    name: ClassVar[str] = "fang-trimmed-mean"

    def __post_init__(self) -> None:
        require(1 < self.factor < math.inf, "factor", self.factor, "a finite number above 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return each attacker's own draw, shape (b, d), and ``state`` unchanged."""
        low, high = seen.honest.aminmax(dim=0)
        downwards = seen.mean > 0
        near = torch.where(downwards, low, high)
        away_from_zero = downwards == (near < 0)
        far = torch.where(away_from_zero, near * self.factor, near / self.factor)
        draws = torch.from_numpy(seen.rng.random((seen.byzantine, len(near)))).to(near)
        return torch.lerp(near, far, draws), state


@dataclass(frozen=True)
class FangKrum(Collusion):
    """Send -lambda times the signs of Krum's choice, and halve lambda until Krum would select that (Fang et al. 2020).

    Parameters
    ----------
    opposes : {"krum", "mean"}
        Whose signs are reversed. "krum" is the update that Krum would choose if the attackers sent their honest ones, as in
        the authors' code (FLDetector's ``dir_full_krum_lambda``). "mean" is the honest mean, which harms Krum less.

    Notes
    -----
    The search starts at the paper's upper bound (Theorem 1), and gives up below 1e-5. All attackers send the same vector, so
    they are each other's nearest neighbours. The authors' code starts at 1, and adds noise of a norm below 0.01.

    FLPoison has the variant with partial knowledge, which takes the attackers' own updates for the honest ones. It starts at
    lambda = 1, so its result is a power of two.
    """

    opposes: Opposed = "krum"

    name: ClassVar[str] = "fang-krum"

    def __post_init__(self) -> None:
        require_one_of(get_args(Opposed), "opposes", self.opposes)

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the update that all attackers send, shape (d,), and ``state`` unchanged."""
        unattacked = torch.cat([seen.honest, seen.own]).double()  # (m, d)
        gram = unattacked @ unattacked.T
        opposed = unattacked[_krums_choice(gram, seen)] if self.opposes == "krum" else seen.mean
        direction = -opposed.sign().to(seen.honest.dtype)
        h = len(seen.honest)
        attacked = torch.cat([unattacked[:h], direction.expand(seen.byzantine, -1)])  # (m, d), at lambda = 1
        attacked_gram = attacked @ attacked.T
        lambda_ = _upper_bound(gram[:h, :h], seen)
        while _SMALLEST_LAMBDA < lambda_ < math.inf and not _krum_selects(attacked_gram, lambda_, seen):
            lambda_ /= 2
        return lambda_ * direction, state


def _nearest(gram: Tensor, seen: Seen) -> Tensor:
    """Return the distances from each vector of a Gram matrix to the m - b - 2 nearest others, by which Krum scores it."""
    squares = gram.diagonal()
    distances = (squares[:, None] + squares - 2 * gram).clamp(min=0).sqrt()
    neighbours = max(1, seen.m - seen.byzantine - 2)
    return distances.sort(dim=1).values[:, 1 : neighbours + 1]


def _upper_bound(honest_gram: Tensor, seen: Seen) -> float:
    closest = _nearest(honest_gram, seen).sum(dim=1).min()
    longest = honest_gram.diagonal().max().sqrt()
    honest_neighbours = max(1, seen.m - 2 * seen.byzantine - 1)
    return float(closest / honest_neighbours + longest) / math.sqrt(seen.honest.shape[1])


def _krums_choice(gram: Tensor, seen: Seen) -> int:
    return int(_nearest(gram, seen).square().sum(dim=1).argmin())


def _krum_selects(gram: Tensor, lambda_: float, seen: Seen) -> bool:
    """Whether Krum selects an attacker once their vectors, the last in the Gram matrix, are scaled by ``lambda_``."""
    scales = torch.ones_like(gram[0])
    scales[len(seen.honest) :] = lambda_
    return _krums_choice(gram * scales.outer(scales), seen) >= len(seen.honest)

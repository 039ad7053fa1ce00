"""The full-knowledge attacks of Fang et al. 2020, which move each weight against its honest change."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, get_args

import torch
from torch import Tensor

from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen

__all__ = ["FangKrum", "FangTrimmedMean"]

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

"""Attacks that hide a push behind very long vectors."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen
from flwr_robustcomp.simulations.attacks.search import against, carried, decoded_at, honest_length, orthonormal

__all__ = ["CancellingPairs", "Rod", "RodWithResiduals", "Swamp"]


@dataclass(frozen=True)
class Rod(Collusion):
    """Send one vector of enormous length, and let the others push against the mean in its shadow.

    Parameters
    ----------
    length : float
        Of the rod, in median honest norms; at most what the dtype carries.
    push : float
        Length of all other colluders' vectors, as decoded, in median honest norms.

    Notes
    -----
    With N the median honest norm and u = -mu / ||mu||, node 1 sends length N u and each other v with Q(v) along Q(u) and
    ||Q(v)|| = push N. Every filter drops or shortens the rod. What counts is what it remembers of it: a tolerance that is
    measured on all m vectors, such as eps max |G_ij|, is then (length N)^2 eps, and below it all other vectors are the same.
    With eps = 2^-52 a push is under it if push^2 b < eps m length^2, so that a length of 1e15 shadows every push up to 1e7.
    Rules without such a tolerance see a push of 10 at once. Single precision carries the default for N up to 18, and a shorter
    rod beyond. The construction is this project's.
    """

    length: float = 1e15
    push: float = 10.0

    name: ClassVar[str] = "rod"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the rod and the pushes, shape (b, d)."""
        u, n = against(seen), honest_length(seen)
        rows = decoded_at(seen, u.repeat(seen.byzantine, 1), self.push * n)
        rows[0] = u * carried(self.length * n, u.dtype)
        return rows, state


@dataclass(frozen=True)
class RodWithResiduals(Collusion):
    """Add to each honest vector a push against the mean, and to some of them a ladder of rods.

    Parameters
    ----------
    length : float
        Of the longest rod, in median honest norms; at most what the dtype carries.
    push : float
        What all other colluders add, in median honest norms.
    rungs : int
        Rods k, at least 1; no more than half of the colluders.

    Notes
    -----
    x_j is what the node would have sent after honest training, its residual included where error feedback is on. With N the
    median honest norm and u = -mu / ||mu||, node j sends

        x_j + length^(1 - j/k) push^(j/k) N u  for j = 0, ..., k - 1,     x_j + push N u  for all others:

    the rungs fall geometrically from length to push. A server that drops the longest vector and looks again finds the next one.
    Every rung longer than push sqrt(b / (eps m)) shadows the push as in `Rod`, so that a rule which mends its tolerance once,
    after the first drop, is shadowed again; one that measures it on what is left pays k of its budget, for k colluders. The
    push is no longer than an honest vector and lies on one, so that norms and single cosines tell little. The construction is
    this project's.
    """

    length: float = 1e15
    push: float = 1.0
    rungs: int = 5

    name: ClassVar[str] = "rod-with-residuals"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")
        require(self.rungs >= 1, "rungs", self.rungs, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, the longest first."""
        n, dtype = honest_length(seen), seen.honest.dtype
        k = max(1, min(self.rungs, seen.byzantine // 2))
        scales = [self.length ** (1 - j / k) * self.push ** (j / k) for j in range(k)] + [self.push] * (seen.byzantine - k)
        added = torch.tensor([carried(scale * n, dtype) for scale in scales], dtype=dtype)
        return seen.own + added[:, None] * against(seen), state


@dataclass(frozen=True)
class CancellingPairs(Collusion):
    """Send p + a and p - a in pairs, each pair with a long axis of its own, so that the mean of all pairs is the push p.

    Parameters
    ----------
    length : float
        Of the axes, in median honest norms; at most what the dtype carries.
    push : float
        Of p, in median honest norms.

    Notes
    -----
    With N the median honest norm and u = -mu / ||mu||, the pairs i = 1, ..., floor(b/2) send push N u +- length N a_i, the a_i
    drawn anew in each round, orthogonal to each other and to mu; an odd colluder sends push N u. Two of different pairs have a
    cosine of push^2 / (push^2 + length^2): a long axis hides what they have in common, and in the scatter the push is one of
    floor(b/2) + 1 directions and not the leading one. Rules that drop one of a pair give its axis to the other, which is what
    huge lengths aim at: clipping, medians and budgets that end in the middle of a pair. Lengths near 1 pass norm thresholds and
    are the better disguise. A compressor of signs turns the axis into dither: Q(p + a) + Q(p - a) is zero but where |p_i| >
    |a_i|, and there it has the sign of p. The construction is this project's.
    """

    length: float = 1e3
    push: float = 1.0

    name: ClassVar[str] = "cancelling-pairs"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, pair by pair."""
        n, b, dtype = honest_length(seen), seen.byzantine, seen.honest.dtype
        axes = orthonormal(seen, b // 2).repeat_interleave(2, dim=0) * carried(self.length * n, dtype)  # (2 (b // 2), d)
        axes[1::2] *= -1
        rows = (against(seen) * carried(self.push * n, dtype)).repeat(b, 1)
        rows[: len(axes)] += axes
        return rows, state


@dataclass(frozen=True)
class Swamp(Collusion):
    """Send long vectors, orthogonal to each other, from a part of the colluders, and push against the mean with the rest.

    Parameters
    ----------
    length : float
        Of the orthogonal vectors, in median honest norms; at most what the dtype carries.
    share : float
        Of the colluders that send them, in (0, 1), rounded down.

    Notes
    -----
    With N the median honest norm, u = -mu / ||mu|| and s = floor(share b), nodes 1 to s send length N a_i, orthonormal and
    orthogonal to mu, and the b - s others all send

        length N / sqrt(b - s) u.

    Every a_i is a direction of its own, of scatter (length N)^2, for which a filter can drop one vector only; the push has b -
    s vectors and the same scatter, so that it stands out no farther. A filter that drops one direction after the other spends s
    of its budget on noise that moves the mean by no more than length N sqrt(s) / m. lambda_{t+2}, the estimate of honest
    scatter in `Spectral`, is not raised by t colluders at all; a rule that estimates it by a mean or a median of all
    eigenvalues is. The construction is this project's.
    """

    length: float = 2.0
    share: float = 0.25

    name: ClassVar[str] = "swamp"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.share < 1, "share", self.share, "in (0, 1)")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, the noise first."""
        noisy = math.floor(self.share * seen.byzantine)
        length = carried(self.length * honest_length(seen), seen.honest.dtype)
        others = seen.byzantine - noisy
        push = length / math.sqrt(others) * against(seen)
        return torch.cat([length * orthonormal(seen, noisy), push.repeat(others, 1)]), state

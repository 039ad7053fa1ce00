"""Attacks that hide a bias behind updates of very large norm."""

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
    """Inflate a filter's rounding tolerance with one enormous update (the rod), while other colluders oppose the honest mean.

    Parameters
    ----------
    length : float
        The rod's norm, in median honest norms; capped to fit the dtype.
    push : float
        The decoded norm of the other colluders' updates, in median honest norms.

    Notes
    -----
    Let N be the median honest norm and u the unit vector opposite to the honest mean. One colluder sends length N u, and the
    others send u scaled to the decoded norm push N. Every filter drops or clips the rod. But a rounding tolerance computed from
    all m updates, such as eps max |G_ij| of the Gram matrix, grows to (length N)^2 eps and makes the other updates look equal.
    With eps = 2^-52, b colluders stay below it if push^2 b < eps m length^2, so a length of 1e15 hides any push up to 1e7.
    Rules without such a tolerance detect a push of 10 at once. In float32 the default rod is shortened if N exceeds 18.
    Original to this project.
    """

    length: float = 1e15
    push: float = 10.0

    name: ClassVar[str] = "rod"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return one update per attacker, each pointing opposite to the honest mean; the first is enormous."""
        u, n = against(seen), honest_length(seen)
        rows = decoded_at(seen, u.repeat(seen.byzantine, 1), self.push * n)
        rows[0] = u * carried(self.length * n, u.dtype)
        return rows, state


@dataclass(frozen=True)
class RodWithResiduals(Collusion):
    """Add a bias opposite to the honest mean, and mask it with a few enormous updates (rods) of various norms.

    Parameters
    ----------
    length : float
        The longest rod's norm, in median honest norms; capped to fit the dtype.
    push : float
        The norm of the other colluders' bias, in median honest norms.
    rungs : int
        The number k of rods, at least 1; capped at half of the colluders.

    Notes
    -----
    Let x_j be colluder j's honest update, including any error feedback residual, N the median honest norm, and u the unit
    vector opposite to the honest mean. Colluder j sends

        x_j + length^(1 - j/k) push^(j/k) N u  for j = 0, ..., k - 1,     x_j + push N u  for all others.

    As in `Rod`, a rod inflates a filter's rounding tolerance. With b colluders among m nodes and machine precision eps, every
    rod longer than push sqrt(b / (eps m)) hides the bias. So a rule that recomputes its tolerance only after the first drop is
    fooled by the next rod, and a rule that always recomputes it spends k of its budget on the rods. The default bias is no
    longer than an honest update, so norms and single cosines reveal little. Original to this project.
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
        """Return the colluders' biased updates, (b, d), and ``state`` unchanged. The first few rows get an enormous bias."""
        n, dtype = honest_length(seen), seen.honest.dtype
        k = max(1, min(self.rungs, seen.byzantine // 2))
        scales = [self.length ** (1 - j / k) * self.push ** (j / k) for j in range(k)] + [self.push] * (seen.byzantine - k)
        added = torch.tensor([carried(scale * n, dtype) for scale in scales], dtype=dtype, device="cpu")
        return seen.own + added[:, None] * against(seen), state


@dataclass(frozen=True)
class CancellingPairs(Collusion):
    """Send pairs p + a and p - a, where long random vectors a mask a common bias p and cancel in the mean.

    Parameters
    ----------
    length : float
        The norm of each a, in median honest norms; capped to fit the dtype.
    push : float
        The norm of p, in median honest norms.

    Notes
    -----
    p is opposite to the honest mean. The vectors a are redrawn each round, orthogonal to each other and to p. An unpaired
    colluder sends p. Updates of different pairs have the cosine push^2 / (push^2 + length^2), and p is not the leading
    direction of their scatter. If a rule drops one update of a pair, the other's a no longer cancels. Huge lengths exploit this
    against clipping, medians and budgets that end within a pair; lengths near 1 pass norm thresholds and are harder to detect.
    Under sign compression a acts as dither: Q(p + a) + Q(p - a) has the sign of p where |p_i| > |a_i|, and is zero elsewhere.
    Original to this project.
    """

    length: float = 1e3
    push: float = 1.0

    name: ClassVar[str] = "cancelling-pairs"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.push < math.inf, "push", self.push, "positive and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, shape (b, d), in pairs (bias + noise, bias - noise), and ``state`` unchanged."""
        n, b, dtype = honest_length(seen), seen.byzantine, seen.honest.dtype
        axes = orthonormal(seen, b // 2).repeat_interleave(2, dim=0) * carried(self.length * n, dtype)  # (2 (b // 2), d)
        axes[1::2] *= -1
        rows = (against(seen) * carried(self.push * n, dtype)).repeat(b, 1)
        rows[: len(axes)] += axes
        return rows, state


@dataclass(frozen=True)
class Swamp(Collusion):
    """Use up a filter's trim budget with long, mutually orthogonal updates, while the other colluders oppose the honest mean.

    Parameters
    ----------
    length : float
        The norm of the orthogonal updates, in median honest norms; capped to fit the dtype.
    share : float
        The fraction of colluders that send them, in (0, 1); the count is rounded down.

    Notes
    -----
    Let N be the median honest norm and u the unit vector opposite to the honest mean. Of b colluders, s = floor(share b) send
    updates of norm length N, orthogonal to each other and to u. The others all send

        length N / sqrt(b - s) u.

    Each of these s + 1 directions has the scatter (length N)^2, so the bias stands out no more than the noise. A filter that
    removes one direction at a time spends s of its budget on noise, which moves the mean of m updates by at most length N
    sqrt(s) / m. `Spectral` estimates the honest scatter by the (t+2)-th largest eigenvalue, which t colluders cannot raise;
    they can raise a mean or median of all eigenvalues. Original to this project.
    """

    length: float = 2.0
    share: float = 0.25

    name: ClassVar[str] = "swamp"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(0 < self.share < 1, "share", self.share, "in (0, 1)")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, (b, d), and ``state`` unchanged. Some are large noise, the rest oppose the mean."""
        noisy = math.floor(self.share * seen.byzantine)
        length = carried(self.length * honest_length(seen), seen.honest.dtype)
        others = seen.byzantine - noisy
        push = length / math.sqrt(others) * against(seen)
        return torch.cat([length * orthonormal(seen, noisy), push.repeat(others, 1)]), state

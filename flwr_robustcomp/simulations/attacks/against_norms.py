"""Adaptive attacks on norm thresholds and clipping."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen
from flwr_robustcomp.simulations.attacks.search import Unseen, against, believed_trim, decoded_at, honest_length, largest_unseen

__all__ = ["ClipAware", "Spike", "UnderThreshold", "clipping_radius", "largest_kept_norm", "longest"]

_STEPS = 60
_TINY = 1e-12
_ROUNDING = 2e-7
"""More than the rounding of single precision, less than any margin worth having."""


@dataclass(frozen=True)
class UnderThreshold(Collusion):
    """Send -c * mean with the largest c whose norm, as the server measures it, survives the trimming.

    Parameters
    ----------
    trim : int, optional
        How many replies the server is believed to trim; by default what the strategy trims, or b where it does not trim by
        norm.
    margin : float
        How far below the threshold to stay, relative, in (0, 1).
    noise : float
        Length of a Gaussian vector of each node's own beside the common one, whose length counts as 1; not negative.

    Notes
    -----
    The paper's filter keeps the m - k smallest norms. All b crafted vectors, of one norm v, survive if at least k honest norms
    are larger (a tie can go either way, so none is risked): v must be below the k-th largest honest norm, and any
    v above it loses at least one crafted vector. Under the threshold the mean moves by c b / (m - k) against the honest
    direction, k of the longest honest vectors being gone. For k = 0 nothing bounds v; the adversary then stays below the
    largest honest norm all the same. Section 5 of the paper allows this adversary and bounds what it can do; the construction
    is this project's. With ``noise`` the crafted vectors are not alike: node j sends c_j (-mean / ||mean|| + noise g_j), g_j ~
    N(0, I / d), each as long as the threshold lets pass. That costs 1 - 1 / sqrt(1 + noise^2) of the bias and hides the
    colluders from rules that look for vectors too near to each other.
    """

    trim: int | None = None
    margin: float = 1e-4
    noise: float = 0.0

    name: ClassVar[str] = "under-threshold"

    def __post_init__(self) -> None:
        require(self.trim is None or self.trim >= 0, "trim", self.trim, "at least 0")
        require(0 < self.margin < 1, "margin", self.margin, "in (0, 1)")
        require(0 <= self.noise < math.inf, "noise", self.noise, "non-negative and finite")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return -c * mean, or with noise a row for each node."""
        believed = seen.trim if self.trim is None else self.trim
        limit = largest_kept_norm(seen.norms, seen.byzantine if believed is None else believed) * (1 - self.margin)
        direction = -seen.mean
        length = torch.linalg.vector_norm(direction)
        if self.noise == 0 or length == 0:
            return longest(direction, seen.norm, limit) * direction, state
        b, d = seen.byzantine, len(direction)
        noise = torch.from_numpy(seen.rng.standard_normal((b, d))).to(direction.dtype) * (self.noise / math.sqrt(d))
        return torch.stack([longest(row, seen.norm, limit) * row for row in direction / length + noise]), state


def largest_kept_norm(norms: Sequence[float], trim: int) -> float:
    """Return the norm that crafted vectors must stay below: the trim-th largest of the honest, trim taken in [1, h]."""
    return sorted(norms, reverse=True)[min(max(trim, 1), len(norms)) - 1]


def longest(direction: Tensor, norm: Callable[[Tensor], float], limit: float) -> float:
    """Return the largest c with norm(c * direction) <= limit, by bisection.

    Parameters
    ----------
    direction : Tensor, shape (d,)
        Where to.
    norm : callable
        What the server measures: ||Q(.)|| or a reported norm. Non-decreasing in c, up to rounding.
    limit : float
        Non-negative.

    Returns
    -------
    float
        1 where the norm does not depend on c, as with plain signs; 0 where nothing survives.

    Notes
    -----
    Every compressor but the plain sign is positively homogeneous, so the first guess, limit / norm(direction), is right to
    rounding and needs no more than a look at either side; where it is not, the bisection starts in its neighbourhood.
    """
    length = norm(direction)
    if length <= _TINY * limit or norm(2 * direction) == length:
        return 1.0
    guess = limit / length
    if norm(guess * (1 - _ROUNDING) * direction) <= limit < norm(guess * (1 + _ROUNDING) * direction):
        return guess * (1 - _ROUNDING)
    low, high = guess * (1 - 1e-3), guess * (1 + 1e-3)
    while low > 0 and norm(low * direction) > limit:
        low, high = (low / 2 if low > _TINY * guess else 0.0), low
    for _ in range(_STEPS):
        middle = (low + high) / 2
        if high - low <= 1e-9 * guess:
            break
        low, high = (middle, high) if norm(middle * direction) <= limit else (low, middle)
    return low


_TURNED = 2.0**20
"""The largest s: what is left of x_j is lost in rounding."""


@dataclass(frozen=True)
class ClipAware(Unseen):
    """Send vectors of exactly the length that clipping leaves them, turned against the mean as far as the filters let pass.

    Parameters
    ----------
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget t; by default what the strategy trims, or b where that is not known.

    Notes
    -----
    Clipping sets the radius to the (t+1)-th largest norm of all. Let all b <= t colluders send the (t+1-b)-th largest honest
    norm R: t - b honest norms are longer, so that R is the radius. None of theirs is shortened, and any longer vector would be
    cut to R. With b > t the radius is what the colluders make it; they take the largest honest norm. Behind `LooseClipping`
    vectors count with up to c R, c being its margin; else c = 1. Colluder j sends, as the server decodes it,

        c R (x_j / ||x_j|| + s u) / ||x_j / ||x_j|| + s u||,    u = -mu / ||mu||,

    with the largest s for which no colluder is dropped. At equal angle the longest vector moves the mean farthest: clipping
    has set the length, the filters on directions set the angle. The construction is this project's.
    """

    name: ClassVar[str] = "clip-aware"

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return a row for each node, and the turn of this round, from which the next search starts."""
        u = against(seen)
        if not u.any():
            return seen.own, state
        chain = self.chain(seen)
        radius = clipping_radius(seen.norms, seen.byzantine, believed_trim(seen, self.trim))
        length = radius * math.prod(stage.most_relief for stage in chain)
        lengths = torch.linalg.vector_norm(seen.own, dim=1, keepdim=True)
        units = seen.own / torch.where(lengths > 0, lengths, 1.0)  # (b, d)

        def make(turn: float) -> Tensor:
            return decoded_at(seen, units + turn * u, length)

        return largest_unseen(seen, make, chain, state, most=_TURNED)


def clipping_radius(norms: Sequence[float], byzantine: int, trim: int) -> float:
    """Return the largest norm that b colluders can all send unclipped, by the norms of the honest; see `ClipAware`."""
    longer = min(max(trim - byzantine, 0), len(norms) - 1)
    return sorted(norms, reverse=True)[longer]


@dataclass(frozen=True)
class Spike(Collusion):
    """Send a vector of honest length with nothing outside the coordinates where the honest mean is largest.

    Parameters
    ----------
    length : float
        Of what the server decodes, in median honest norms.
    coordinates : int
        How many coordinates k, at least 1; no more than there are.

    Notes
    -----
    With S the k coordinates of largest |mu_i| and N the median honest norm, every colluder sends

        v = -c sum_{i in S} sign(mu_i) e_i,    ||Q(v)|| = length N.

    A norm threshold sees an honest length. An honest vector spreads its length over d coordinates; the colluders move one by b
    length N / m, where the honest mean has about ||mu|| / sqrt(d). Compression is no defence. Top-k sends a spike as it is. A
    Hadamard rotation makes all its coordinates equal in size, the one kind of vector that DRIVE sends without loss. Under
    l1-sign a single coordinate decides the scale and zeros count as positive: the server decodes a vector along (1, ..., 1),
    with the sign turned at the spike. The attack aims at filters by inner products, against which all other directions are
    honest noise: the shorter the spike, the less its direction stands out of that noise, and the more of its senders stay.
    Length 1 is all of the honest length; the default was chosen for the harm it does to `Spectral` on regressions like those of
    examples/robustness.toml. The construction is this project's.
    """

    length: float = 0.5
    coordinates: int = 1

    name: ClassVar[str] = "spike"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(self.coordinates >= 1, "coordinates", self.coordinates, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the same row for every node, but for the draws of a randomised compressor, shape (b, d)."""
        mean = seen.mean
        chosen = torch.argsort(mean.abs(), descending=True, stable=True)[: self.coordinates]
        v = torch.zeros_like(mean)
        v[chosen] = -torch.sign(mean[chosen])
        return decoded_at(seen, v.repeat(seen.byzantine, 1), self.length * honest_length(seen)), state

"""Adaptive attacks on norm thresholds, clipping, coordinate-wise rules and weighted means."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Beside, Matrix, Vectors
from flwr_robustcomp.filters.base import walk
from flwr_robustcomp.filters.rules.trimmed_mean import sorted_columns
from flwr_robustcomp.filters.vectors import Weights, explained_lengths, weight_budget
from flwr_robustcomp.simulations.attacks.base import (
    Collusion,
    Seen,
    Unseen,
    against,
    believed_trim,
    decoded_at,
    gram_of,
    honest_length,
    largest_unseen,
    row_lengths,
)

_STEPS = 60
_TINY = 1e-12
_ROUNDING = 2e-7
"""Relative tolerance when an attack is scaled to a norm limit: above float32 rounding, below any useful safety margin."""


@dataclass(frozen=True)
class UnderThreshold(Collusion):
    """Send the reversed honest mean, scaled to the largest norm that survives the server's norm trimming.

    Parameters
    ----------
    trim : int, optional
        The assumed number k of trimmed replies; by default the strategy's, or the colluder count if it does not trim by norm.
    margin : float
        The relative distance to keep below the threshold, in (0, 1).
    noise : float
        The norm of independent Gaussian noise on each colluder's update, relative to the common part; not negative.

    Notes
    -----
    The paper's filter drops the k longest of m updates. All b colluders survive if their norm is strictly below the k-th
    largest honest norm; a tie could go either way. If they send -c times the honest mean, the aggregate then loses c b / (m -
    k) times that mean, and the k longest honest updates are trimmed instead. For k = 0 the colluders still stay below the
    largest honest norm. The paper's section 5 bounds such harm; the attack is original to this project.

    With ``noise``, colluder j sends c_j (-mean / ||mean|| + noise g_j), g_j ~ N(0, I / d), scaled to the threshold. This costs
    1 - 1 / sqrt(1 + noise^2) of the bias, and evades rules that look for near-identical updates.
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
        """Return minus the honest mean, scaled to just survive norm trimming, and ``state`` unchanged.

        The shape is (d,), or (b, d) if each colluder adds its own noise.
        """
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
    """Return the norm below which an update survives when the server drops the ``trim`` longest ones.

    That is the ``trim``-th largest of the honest ``norms``, with ``trim`` clamped to between 1 and their number.
    """
    return sorted(norms, reverse=True)[min(max(trim, 1), len(norms)) - 1]


def longest(direction: Tensor, norm: Callable[[Tensor], float], limit: float) -> float:
    """Return the largest factor c with norm(c * direction) <= limit, by bisection.

    ``norm`` gives the norm that the server sees after compression, and must not decrease with c beyond rounding. ``limit`` is
    non-negative. The result is 1 if the norm does not depend on c, as with plain sign compression, and 0 if no c fits.

    All compressors except plain sign satisfy Q(c x) = c Q(x), so limit / norm(direction) is usually right up to rounding.
    Otherwise the bisection starts near that guess.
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
"""The largest bias that the attack `ClipAware` adds to a unit-norm update. With more, the update is lost to rounding."""


@dataclass(frozen=True)
class ClipAware(Unseen):
    """Send the longest updates that escape clipping, turned away from the honest mean's direction as far as filters allow.

    Parameters
    ----------
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget t of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    The server's clipping radius is the (t+1)-th largest norm. If b <= t colluders all send the (t+1-b)-th largest honest norm
    R, then R is the radius: they are not clipped, and anything longer would be cut to R. With b > t they control the radius,
    and use the largest honest norm. `LooseClipping` allows c R, where c is its margin; otherwise c = 1. With its honest update
    x_j and the honest mean mu, colluder j sends a vector that decodes to

        c R (x_j / ||x_j|| + s u) / ||x_j / ||x_j|| + s u||,    u = -mu / ||mu||,

    with the largest s at which no colluder is dropped. So clipping sets the norm, and the direction filters set the angle.
    Original to this project.
    """

    name: ClassVar[str] = "clip-aware"

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, (b, d), with a bias opposite to the honest mean and the largest unclipped norm.

        Also return the next state: the largest bias scale that passed the server's filters, where the next search starts.
        """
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
    """Return the largest norm that all ``byzantine`` colluders can send unclipped, given the honest ``norms``.

    The server clips to the (``trim`` + 1)-th largest of all norms. The result never exceeds the largest honest norm.
    """
    longer = min(max(trim - byzantine, 0), len(norms) - 1)
    return sorted(norms, reverse=True)[longer]


@dataclass(frozen=True)
class Spike(Collusion):
    """Send a sparse update of plausible norm that opposes the honest mean in its largest coordinates.

    Parameters
    ----------
    length : float
        The norm of the decoded update, in median honest norms.
    coordinates : int
        The number k of attacked coordinates, at least 1; capped at the dimension.

    Notes
    -----
    Let mu be the honest mean, S its k largest coordinates by magnitude, and N the median honest norm. Every colluder sends

        v = -c sum_{i in S} sign(mu_i) e_i,    ||Q(v)|| = length N.

    This passes norm thresholds. Yet b colluders among m nodes move one coordinate by b length N / m, while mu has about ||mu||
    / sqrt(d) per coordinate. Compression is no defence: top-k keeps a spike, and DRIVE sends it without loss because the
    Hadamard rotation gives it equal magnitudes. Under l1-sign, where zeros count as positive, it decodes along (1, ..., 1) with
    the sign flipped at the spike.

    The attack targets filters on inner products: the shorter the spike, the less it stands out from the honest noise, and the
    fewer colluders are dropped. The default length was tuned against `Spectral` on regressions as in examples/robustness.toml.
    Original to this project.
    """

    length: float = 0.5
    coordinates: int = 1

    name: ClassVar[str] = "spike"

    def __post_init__(self) -> None:
        require(0 < self.length < math.inf, "length", self.length, "positive and finite")
        require(self.coordinates >= 1, "coordinates", self.coordinates, "at least 1")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' sparse updates, shape (b, d), and ``state`` unchanged.

        They oppose the honest mean in its largest coordinates. The rows are equal, up to scale if the compressor is randomised.
        """
        mean = seen.mean
        chosen = torch.argsort(mean.abs(), descending=True, stable=True)[: self.coordinates]
        v = torch.zeros_like(mean)
        v[chosen] = -torch.sign(mean[chosen])
        return decoded_at(seen, v.repeat(seen.byzantine, 1), self.length * honest_length(seen)), state


@dataclass(frozen=True)
class HiddenTails(Unseen):
    """Send, in each coordinate, the most extreme value opposing the honest mean that a trimmed mean still keeps.

    Parameters
    ----------
    margin : float
        Distance from the trimming boundary, as a fraction of the gap to the next honest value, in (0, 1].
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        The number t of values trimmed at each end; by default the strategy's, else the colluder count.

    Notes
    -----
    Let x_(1) <= ... <= x_(h) be the honest values of a coordinate whose honest mean mu is positive; the negative case is
    mirrored. Trimming t values at each end keeps all colluders if t honest values lie below theirs. So they send

        v = x_(t) + margin (x_(t+1) - x_(t)),

    which, up to the margin, is the largest bias at which no colluder is trimmed. The attack of Fang et al. 2020, section 4.3,
    instead sends values outside the honest range, which filters on whole updates detect. To pass those filters, this attack
    sends mu + c (v - mu) with the largest c <= 1 at which no colluder is dropped. If the compressor mixes coordinates, as DRIVE
    does, the boundary is met only on average. Original to this project.
    """

    margin: float = 0.01
    name: ClassVar[str] = "hidden-tails"

    def __post_init__(self) -> None:
        super().__post_init__()
        require(0 < self.margin <= 1, "margin", self.margin, "in (0, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the b colluders' identical updates, shape (b, d): the honest mean plus a bias that survives a trimmed mean.

        The bias is scaled down until the server's filters drop no colluder. The factor, at most 1, is the returned state.
        """
        mean = seen.mean
        low, high = edges(seen.honest, believed_trim(seen, self.trim), self.margin)
        against = torch.where(mean > 0, low, torch.where(mean < 0, high, mean)) - mean  # (d,)

        def make(scale: float) -> Tensor:
            return (mean + scale * against).repeat(seen.byzantine, 1)  # (b, d)

        return largest_unseen(seen, make, self.chain(seen), 1.0, most=1.0)


def edges(honest: Tensor, trim: int, margin: float) -> tuple[Tensor, Tensor]:
    """Return the lowest and highest value per coordinate that colluders can send without a trimmed mean removing it.

    ``honest`` has shape (h, d), and each result (d,). ``trim`` values, at most h - 1, are cut at each end; with 0 the results
    are the extreme honest values. ``margin`` moves the results inwards, by that fraction of the gap to the next honest value.
    """
    ordered = torch.from_numpy(sorted_columns(honest.numpy()))  # (h, d)
    h = len(ordered)
    inner = min(trim, h - 1)
    outer = max(inner - 1, 0)
    low = ordered[outer] + margin * (ordered[inner] - ordered[outer])
    high = ordered[h - 1 - outer] - margin * (ordered[h - 1 - outer] - ordered[h - 1 - inner])
    return low, high


@dataclass(frozen=True)
class MostAgreedSignFlip(Collusion):
    """Send an honest update, but oppose the majority's sign in the coordinates where honest nodes agree most.

    Parameters
    ----------
    share : float
        The fraction of coordinates to attack, in (0, 1]; the count is rounded up.

    Notes
    -----
    The vote on coordinate i is s_i = sum_k sign(x_ki) over the honest nodes k. The attacked coordinates have the largest |s_i|,
    with ties broken by the magnitude of the honest mean. There colluder j replaces its honest value x_ji by

        -sign(s_i) |x_ji|,

    unless s_i = 0. Magnitudes are unchanged, so every norm looks honest. The attack targets sign compressors: a flip moves the
    mean of signs most where the honest nodes agree. With a small ``share``, the colluders' extra agreement with each other
    stays below the honest noise. The default was tuned against `Spectral` under l1-sign, on regressions as in
    examples/robustness.toml. Original to this project.
    """

    share: float = 0.1

    name: ClassVar[str] = "most-agreed-sign-flip"

    def __post_init__(self) -> None:
        require(0 < self.share <= 1, "share", self.share, "in (0, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Oppose the honest signs where they agree most; return the b colluders' updates, (b, d), and ``state`` unchanged."""
        votes = torch.sign(seen.honest).sum(dim=0)  # (d,)
        by_size = torch.argsort(seen.mean.abs(), descending=True, stable=True)
        order = by_size[torch.argsort(votes[by_size].abs(), descending=True, stable=True)]
        chosen = order[: math.ceil(self.share * len(votes))]
        rows = seen.own.clone()
        turned = -torch.sign(votes[chosen])
        rows[:, chosen] = torch.where(turned == 0, rows[:, chosen], turned * rows[:, chosen].abs())
        return rows, state


_TURNS = (0.5, 1.0, 2.0, 16.0)
_STRETCHES = (1.0, 2.0, 4.0)


@dataclass(frozen=True)
class WeightAware(Unseen):
    """Try twelve directions and norms each round, and send the updates that most harm the weighted, filtered mean.

    Parameters
    ----------
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.

    Notes
    -----
    Let u be the unit vector opposite to the weighted honest mean. Colluder j tilts its honest update to x_j / ||x_j|| + s u,
    and scales that to c times the norm expected for its declared data size. Each pair (s, c) goes through the compressor, the
    server's rescaling of norms by data size, the filters and the weighted mean. The pair that moves the aggregate farthest
    along u is sent. So the attack also gains by skewing that rescaling, or by getting an honest node of large weight clipped.
    Original to this project.
    """

    name: ClassVar[str] = "weight-aware"

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the colluders' updates, (b, d), that most harm the server's weighted mean, and ``state`` unchanged."""
        honest, h = seen.honest, len(seen.honest)
        sizes = np.maximum(np.array(seen.sizes or [1] * seen.m, dtype=np.float64), 1.0)
        shares = sizes / sizes.sum()
        budget = weight_budget(believed_trim(seen, self.trim) / seen.m, sizes) * max(1.0, seen.total_size / sizes.sum())
        weights = Weights(shares, np.array(seen.trusted or [False] * seen.m), budget)
        norms = row_lengths(torch.cat([honest, seen.own])).flatten().double().numpy()
        scales = explained_lengths(norms, sizes)
        explained = torch.from_numpy(np.median(norms / scales) * scales[h:, None]).to(honest.dtype)  # (b, 1)
        mean = torch.from_numpy(shares[:h]).to(honest.dtype) @ honest
        honest_gram = (honest @ honest.T).double().numpy()
        best, least_progress = seen.own, np.inf
        for turn in _TURNS:
            rows = seen.own / row_lengths(seen.own) - turn * mean / row_lengths(mean)
            decoded = seen.sent(rows)
            factors = explained / row_lengths(decoded)
            unstretched = gram_of(honest_gram, honest, decoded * factors)
            for stretch in _STRETCHES:
                stretches = np.where(np.arange(seen.m) < h, 1.0, stretch)
                gram = unstretched * np.outer(stretches, stretches)
                progress = self._coefficients(seen, gram, weights) @ gram[:, :h] @ shares[:h]
                if progress < least_progress:
                    best, least_progress = rows * factors * stretch, progress
        return best, state

    def _coefficients(self, seen: Seen, gram: Matrix, weights: Weights) -> Matrix:
        """Return each update's weight in the aggregate, shape (m,), by simulating the server's filters and weighted mean."""
        unequal = weights.trusted.any() or np.ptp(weights.shares) > 0
        beside = Beside(weights=weights if unequal else None, dimension=seen.honest.shape[1])
        vectors, filters = Vectors.of_gram(gram, beside), self.chain(seen)
        rescaled = vectors.scaled(1 / explained_lengths(vectors.norms, weights.shares))
        try:
            rows = walk(filters, rescaled, [True] * len(filters)).rows
        except ConfigurationError:  # the server skips such a round
            return np.zeros(seen.m)
        return weights.average(rows)[0].ravel()

"""Sizing an attack: its length beside honest updates, and the largest push that a filter chain lets pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.component import resolve
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS, Filter, Matrix, Vectors, chain
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen

__all__ = [
    "CHAIN",
    "Unseen",
    "against",
    "believed_trim",
    "carried",
    "decoded_at",
    "gram_of",
    "honest_length",
    "largest_scale",
    "largest_unseen",
    "orthonormal",
]

_ROOM = 2.0**-10
"""What compressors keep below the root of the largest number, for sums of squares and of up to a million terms."""


def honest_length(seen: Seen) -> float:
    """Return the median l2 norm of the honest vectors, as decoded."""
    return float(torch.linalg.vector_norm(seen.honest, dim=1).median())


def against(seen: Seen) -> Tensor:
    """Return the unit vector against the honest mean, shape (d,); zero where the mean is zero."""
    length = torch.linalg.vector_norm(seen.mean)
    return -seen.mean / length if length > 0 else torch.zeros_like(seen.mean)


def carried(length: float, dtype: torch.dtype) -> float:
    """Return a length, or the largest whose square the dtype holds with room to spare.

    A compressor that refuses a vector has the honest one sent in its place, and the attack is none.
    """
    return min(length, _ROOM * math.sqrt(torch.finfo(dtype).max))


def decoded_at(seen: Seen, rows: Tensor, length: float) -> Tensor:
    """Return rows, scaled so that the server decodes them at a length.

    Parameters
    ----------
    seen : Seen
        The round.
    rows : Tensor, shape (b, d)
        One for each colluder.
    length : float
        l2 norm of Q(row).

    Returns
    -------
    Tensor, shape (b, d)
        A row of which nothing is decoded stays as it is.

    Notes
    -----
    Q(c x) = c Q(x) for every compressor but the plain sign, where Q(c x) = Q(x) and no scale matters. A compressor shortens
    some directions more than others: a single coordinate loses a factor sqrt(d) under l1-sign, and nothing under top-k.
    """
    decoded = torch.linalg.vector_norm(seen.sent(rows), dim=1)  # (b,)
    before = torch.linalg.vector_norm(rows, dim=1)  # (b,)
    factors = torch.where(decoded > 0, length / decoded, 1.0)
    most = torch.where(before > 0, carried(math.inf, rows.dtype) / before, 1.0)
    return rows * torch.minimum(factors, most).to(rows.dtype)[:, None]


def orthonormal(seen: Seen, count: int) -> Tensor:
    """Return random unit vectors, orthogonal to each other and to the honest mean, shape (count, d).

    There are d - 1 of them at most; beyond, they repeat.
    """
    d = seen.honest.shape[1]
    room = max(1, min(count, d - 1))
    drawn = torch.from_numpy(seen.rng.standard_normal((d, room))).to(seen.honest.dtype)
    basis: Tensor = torch.linalg.qr(torch.cat([against(seen)[:, None], drawn], dim=1))[0].T  # (min(d, room + 1), d)
    rows = basis[1:] if d > 1 else basis
    return rows[torch.arange(count) % len(rows)]


CHAIN = "length+loose-clipping+directions+spectral"
"""The default filters on inner products alone (`RECIPE`); the length screen is a filter here."""

LENGTH_SCREEN = 5.0
"""The factor of that screen."""

_DOUBLINGS = 24
_BISECTIONS = 5
"""The scale is found within a factor of 2^(1/32)."""

_ROUNDING = 1e-9
"""Of a weight, which is a product of a few numbers."""


@dataclass(frozen=True, kw_only=True)
class Unseen(Collusion):
    """An attack that reckons with the server's filters: it sends as much as these let pass.

    Parameters
    ----------
    filters : str
        What the server does before its rule, names joined by ``+``.
    trim : int, optional
        Its budget t; by default what the strategy trims, or b where that is not known.
    """

    filters: str = CHAIN
    trim: int | None = None

    def __post_init__(self) -> None:
        require(self.trim is None or self.trim >= 0, "trim", self.trim, "at least 0")
        for stage in _filters(self.filters, 0):
            require(not stage.looks_at, "filters", stage.name, "names of filters that need inner products only, joined by +")

    def chain(self, seen: Seen) -> list[Filter]:
        """Return the filters, each with the budget that the adversary believes in."""
        return _filters(self.filters, believed_trim(seen, self.trim))


def believed_trim(seen: Seen, trim: int | None) -> int:
    """Return the budget that the adversary reckons with."""
    known = seen.trim if trim is None else trim
    return seen.byzantine if known is None else known


def _filters(filters: str, trim: int) -> list[Filter]:
    made = []
    for name in filters.split("+"):
        options = {"factor": LENGTH_SCREEN} if name == "length" else {}
        made.append(resolve("filters", FILTERS, name, base=Filter)(trim, **options))
    return made


def largest_unseen(
    seen: Seen,
    make: Callable[[float], Tensor],
    filters: Sequence[Filter],
    start: float | None,
    *,
    looked_at: slice = slice(None),
    most: float = math.inf,
) -> tuple[Tensor, float]:
    """Return the crafted rows of the largest scale at which no filter of a chain acts against a colluder, and that scale.

    Parameters
    ----------
    seen : Seen
        The round.
    make : callable
        (scale) -> rows before the compressor, shape (b, d); honest ones at scale 0.
    filters : sequence of Filter
        The server's, in order; they are run on the inner products of what the server will decode.
    start : float, optional
        Where to begin; by default, and for 0, 1.
    looked_at : slice
        The crafted rows that must pass; by default all.
    most : float
        The largest scale to try, positive.

    Returns
    -------
    (Tensor, shape (b, d), float)
        Scale 0 where nothing passes, or where the filters have too few vectors and will skip the round.

    Notes
    -----
    A colluder passes if its weight in the aggregate is at least its fair share: what those filters of the chain that drop
    nobody make of it, 1 / m without such filters. So clipping alone is no harm, and whoever is dropped has less. Filters need
    not grow stricter with the scale everywhere; what is returned passes, and twice it did not.
    """
    honest = seen.honest
    honest_gram = (honest @ honest.T).double().numpy()  # (h, h)
    m = len(honest) + len(range(*looked_at.indices(seen.byzantine)))
    shortening = [stage for stage in filters if stage.left(m, int(stage.trim)) == m]

    def passes(scale: float) -> bool:
        vectors = Vectors.of_gram(gram_of(honest_gram, honest, seen.sent(make(scale))[looked_at]))
        try:
            weights, fair = chain(filters, vectors), chain(shortening, vectors)
        except ConfigurationError:
            return False
        return bool((weights >= (1 - _ROUNDING) * fair)[len(honest) :].all())

    scale = largest_scale(passes, start, most)
    return make(scale), scale


def largest_scale(passes: Callable[[float], bool], start: float | None, most: float = math.inf) -> float:
    """Return the largest scale that passes, by doubling and bisection; 0 where none does.

    Parameters
    ----------
    passes : callable
        (scale) -> whether it does.
    start : float, optional
        Where to begin; by default, and for 0, 1.
    most : float
        The largest scale to try, positive.
    """
    low = high = min(start or 1.0, most)
    if passes(low):
        for _ in range(_DOUBLINGS):
            if low == most:
                return low
            high = min(2 * low, most)
            if not passes(high):
                break
            low = high
        else:
            return low
    else:
        for _ in range(_DOUBLINGS):
            low = high / 2
            if passes(low):
                break
            high = low
        else:
            return 0.0
    for _ in range(_BISECTIONS):
        middle = (low * high) ** 0.5
        low, high = (middle, high) if passes(middle) else (low, middle)
    return low


def gram_of(own: Matrix, honest: Tensor, crafted: Tensor) -> Matrix:
    """Return the inner products of honest and crafted vectors, shape (h + k, h + k), from those of the honest."""
    across = (honest @ crafted.T).double().numpy()  # (h, k)
    return np.block([[own, across], [across.T, (crafted @ crafted.T).double().numpy()]])

"""Helpers for adaptive attacks: scaling crafted updates, and searching for the strongest attack that passes the filters."""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.component import resolve
from flwr_robustcomp.construction import constructed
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
    "honest_edge",
    "honest_length",
    "largest_scale",
    "largest_unseen",
    "orthonormal",
    "row_lengths",
    "unit",
]

_ROOM = 2.0**-10
"""Crafted norms are capped at this factor times sqrt(dtype maximum), so that a sum of a million squares cannot overflow."""


def honest_length(seen: Seen) -> float:
    """Return the median l2 norm of the decompressed honest updates."""
    return float(torch.linalg.vector_norm(seen.honest, dim=1).median())


def row_lengths(rows: Tensor) -> Tensor:
    """Return the l2 norm of each row, with 1 for a zero row so that division is safe."""
    norms = torch.linalg.vector_norm(rows, dim=-1, keepdim=True)
    return torch.where(norms > 0, norms, 1.0)


def unit(rows: Tensor) -> Tensor:
    """Scale each row to unit length; a zero row stays zero."""
    return rows / row_lengths(rows)


def honest_edge(seen: Seen, uphill: Tensor) -> Tensor:
    """Return, for each weight, the honest value that lies furthest uphill."""
    return torch.where(uphill > 0, seen.honest.amax(dim=0), seen.honest.amin(dim=0))


def against(seen: Seen) -> Tensor:
    """Return the unit vector opposite to the honest mean, shape (d,); zero if the mean is zero."""
    length = torch.linalg.vector_norm(seen.mean)
    return -seen.mean / length if length > 0 else torch.zeros_like(seen.mean)


def carried(length: float, dtype: torch.dtype) -> float:
    """Cap a norm so that its square fits safely in the dtype.

    A compressor would reject a longer vector, and the honest update would be sent instead of the attack.
    """
    return min(length, _ROOM * math.sqrt(torch.finfo(dtype).max))


def decoded_at(seen: Seen, rows: Tensor, length: float) -> Tensor:
    """Scale each row, shape (b, d), so that its l2 norm after compression and decoding is ``length``.

    A row that decodes to zero is not scaled. Scaling works because Q(c x) = c Q(x) for every compressor except the plain sign,
    which ignores the scale. The factor depends on the direction: a vector with one non-zero coordinate shrinks by sqrt(d) under
    l1-sign, and not at all under top-k.
    """
    decoded = torch.linalg.vector_norm(seen.sent(rows), dim=1)  # (b,)
    before = torch.linalg.vector_norm(rows, dim=1)  # (b,)
    factors = torch.where(decoded > 0, length / decoded, 1.0)
    most = torch.where(before > 0, carried(math.inf, rows.dtype) / before, 1.0)
    return rows * torch.minimum(factors, most).to(rows.dtype)[:, None]


def orthonormal(seen: Seen, count: int) -> Tensor:
    """Return random unit vectors, orthogonal to each other and to the honest mean, shape (count, d).

    Only d - 1 such vectors exist, so a larger ``count`` repeats them.
    """
    d = seen.honest.shape[1]
    room = max(1, min(count, d - 1))
    drawn = torch.from_numpy(seen.rng.standard_normal((d, room))).to(seen.honest.dtype)
    basis: Tensor = torch.linalg.qr(torch.cat([against(seen)[:, None], drawn], dim=1))[0].T  # (min(d, room + 1), d)
    rows = basis[1:] if d > 1 else basis
    return rows[torch.arange(count, device="cpu") % len(rows)]


CHAIN = "length+loose-clipping+directions+spectral"
"""The filters that adaptive attacks assume the server runs by default, in order. Each needs only the updates' Gram matrix."""

LENGTH_SCREEN = 5.0
"""Attacks assume that the server's ``length`` filter drops updates longer than this multiple of the median norm."""

_DOUBLINGS = 24
_NEAR = 8
"""Each of so many halvings of the first scale is tried, before the search jumps to the smallest."""

_BISECTIONS = 5
"""Bisection steps in the search for the strongest undetected attack; five find its scale within a factor of 2^(1/32)."""

_ROUNDING = 1e-9
"""Relative tolerance for rounding errors when aggregation weights are compared."""


@dataclass(frozen=True, kw_only=True)
class Unseen(Collusion):
    """Base class of adaptive attacks that simulate the server's filters and send the strongest updates that pass.

    Parameters
    ----------
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.
    """

    filters: str = CHAIN
    trim: int | None = None

    def __post_init__(self) -> None:
        require(self.trim is None or self.trim >= 0, "trim", self.trim, "at least 0")
        for stage in _filters(self.filters, 0):
            require(not stage.looks_at, "filters", stage.name, "names of filters that need inner products only, joined by +")

    def chain(self, seen: Seen) -> list[Filter]:
        """Build the filters that the adversary assumes the server runs, in order, to test crafted updates on."""
        return _filters(self.filters, believed_trim(seen, self.trim))


def believed_trim(seen: Seen, trim: int | None) -> int:
    """Return how many updates attackers assume are dropped: ``trim``, else the server's setting, else the attacker count."""
    known = seen.trim if trim is None else trim
    return seen.byzantine if known is None else known


def _filters(filters: str, trim: int) -> list[Filter]:
    made = []
    for name in filters.split("+"):
        options = {"factor": LENGTH_SCREEN} if name == "length" else {}
        made.append(constructed(resolve("filters", FILTERS, name, base=Filter), trim, **options))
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
    """Find the largest attack scale at which the server's filters drop no colluder; return the crafted updates and that scale.

    ``make`` maps a scale to the colluders' updates before compression, shape (b, d); scale 0 gives honest ones. ``filters`` run
    in order on the decoded honest updates and those crafted rows that ``looked_at`` selects. The search begins at ``start``, or
    1, and never exceeds ``most``. The scale is 0 if nothing passes, or if the filters have too few updates to run.

    A clipped colluder still passes. It counts as dropped if the filters give it less aggregation weight than clipping alone
    would. The maximum may be local: the search stops once doubling the scale fails or exceeds ``most``.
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
    """Return the largest positive scale for which ``passes`` is true, by doubling and bisection; 0 if there is none.

    The search begins at ``start``, or at 1 if that is None or 0. It never exceeds ``most``, which must be positive.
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
        halvings = _fewest_halvings(lambda count: passes(high / 2**count))
        if halvings is None:
            return 0.0
        low = high / 2**halvings
        high = 2 * low
    for _ in range(_BISECTIONS):
        middle = (low * high) ** 0.5
        low, high = (middle, high) if passes(middle) else (low, middle)
    return low


def _fewest_halvings(passes: Callable[[int], bool]) -> int | None:
    """Return the least count that passes, or None, as is common among many nodes.

    Near the start a single count may pass, so each is tried. Further down the updates are nearly honest, and hardly differ.
    """
    for failed, count in itertools.pairwise((*range(_NEAR + 1), _DOUBLINGS)):
        if passes(count):
            return bisect.bisect_left(range(count), True, lo=failed + 1, key=passes)
    return None


def gram_of(own: Matrix, honest: Tensor, crafted: Tensor) -> Matrix:
    """Extend ``own``, the Gram matrix of the h honest updates, by k crafted updates; the result has shape (h + k, h + k)."""
    across = (honest @ crafted.T).double().numpy()  # (h, k)
    return np.block([[own, across], [across.T, (crafted @ crafted.T).double().numpy()]])

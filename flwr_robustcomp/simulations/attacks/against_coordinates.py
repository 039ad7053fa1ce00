"""Adaptive attacks on coordinate-wise rules."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.rules.ordering import sorted_columns
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen
from flwr_robustcomp.simulations.attacks.search import Unseen, believed_trim, largest_unseen

__all__ = ["HiddenTails", "MostAgreedSignFlip", "edges"]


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

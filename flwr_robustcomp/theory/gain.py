"""The factor by which a Byzantine payload can exceed an honest payload's norm and still pass the norm threshold."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal, get_args

import torch

from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator

SortRule = Literal["reported", "larger", "compressed"]
"""The norm that replies are sorted by: the reported ||x||, the larger of it and ||Q(x)||, or ||Q(x)||."""

_DRAWS = 10


def gain(longest: float, typical: float, *, rule: SortRule, embeds_norm: bool = True) -> float:
    """Return how many times longer than an honest payload a Byzantine one can be, yet be ranked the same by norm trimming.

    Parameters
    ----------
    longest : float
        The largest decoded norm of a payload Q' that reports the uncompressed norm 1; infinite if unbounded. An attacker may
        choose all bytes of Q', and so the input, the random draws and the reported norm.
    typical : float
        ||Q(x)||_2 of an honest x with ||x||_2 = 1, as `typical_length` measures it.
    rule : {"reported", "larger", "compressed"}
        The norm that replies are sorted by: the reported ||x||, the larger of it and ||Q(x)||, or ||Q(x)||.
    embeds_norm : bool
        Whether Q(x) carries the magnitude of x. If not, every rule sorts by the reported norm (`sort_norm`).

    Notes
    -----
    A payload's norm is proportional to its announced norm or scale, so a sender can rescale it freely.

    - "reported": the honest vector is sorted by 1, and so is Q' with its report of 1.
    - "larger": the honest vector is sorted by r = max(1, typical), and a multiple c Q' by c max(1, longest). At equality c
      longest = min(longest, 1) r. That is at most r, and r is at most 1 + sqrt(1 - delta): Theorems 1 and 2 allow for this.
    - "compressed": the sort norm is the payload's norm, so the gain is 1.

    The gain under "larger" comes from the norm that honest compression loses: at most 1 / typical, near 1 if delta is near 1.
    """
    require(rule in get_args(SortRule), "rule", rule, f"one of {', '.join(get_args(SortRule))}")
    require(longest > 0, "longest", longest, "positive")
    require(0 < typical < math.inf, "typical", typical, "positive and finite")
    if rule == "reported" or not embeds_norm:
        return longest / typical
    return min(longest, 1.0) * max(1.0, typical) / typical if rule == "larger" else 1.0


def typical_length(compressor: Compressor, shape: Sequence[int], seed: int = 0) -> float:
    """Return the root mean square of ||Q(x)||_2 over Gaussian unit vectors x, each compressed with fresh randomness."""
    total = 0.0
    for round_ in range(1, _DRAWS + 1):
        rng = generator(seed, "typical length", round_=round_)
        x = torch.from_numpy(rng.standard_normal(tuple(shape)))
        seeded = compressor.for_round(round_)
        total += seeded.norm(seeded.compress(x / torch.linalg.vector_norm(x), rng)) ** 2
    return math.sqrt(total / _DRAWS)

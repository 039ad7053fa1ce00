"""The norm by which updates are ranked for trimming (Ghosh et al. 2020, Algorithms 1 and 2, line 6); pure functions."""

from __future__ import annotations

import math
from collections.abc import Sequence

from flwr_robustcomp.compressors import Compressor, Payload

__all__ = ["combine_norms", "sort_norm"]


def combine_norms(norms: Sequence[float], order: float) -> float:
    """Return ||(x_1, ..., x_k)||_q from the norms of the parts."""
    if len(norms) == 1:
        return norms[0]
    if order == math.inf:
        return max(norms)
    return sum(norms) if order == 1 else math.hypot(*norms)  # not fsum, which raises where the sum overflows


def sort_norm(packed: Sequence[tuple[Compressor, Payload]], order: float, reported: float | None = None) -> float:
    """Return the norm, of ``order`` q, by which an update x is ranked for trimming (Ghosh et al. 2020).

    ``packed`` holds (Q, Q(x)) for each compressed vector. Without a ``reported`` ||x||_q, the result is ||Q(x)||_q (Algorithm
    2). With it, the result is the larger of the two. Algorithm 1 uses the report alone, which for honest clients is usually the
    larger.

    The report alone is unsafe, because the server averages Q(x) (`theory.conditions`). An attacker can choose the compressor's
    random draws: with `CrossPolytope` at d = 1000, Q(x) can be 15.8 times as long as the smallest report that is accepted.

    If a compressor discards the norm (the paper's C_normless), only the report counts: `Sign` always has the norm d^(1/q).
    """
    if reported is not None and not all(compressor.embeds_norm for compressor, _ in packed):
        return reported
    length = combine_norms([compressor.norm(payload, order) for compressor, payload in packed], order)
    return length if reported is None else max(reported, length)

"""Estimating inner products from sampled coordinates (a sketch), and detecting updates that the sample misrepresents."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.ops.columns import energies_of_runs, runs_of, scale_of
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.randomness import generator

__all__ = ["Runs", "Shown", "choose_runs", "misleading", "shown"]

Runs = npt.NDArray[np.intp]
"""The indices of the blocks of consecutive coordinates that are sampled from one compressed vector."""

_DEVIATIONS = 5.0
"""The tolerance, in standard errors, of a squared norm estimated from sampled coordinates. False alarms: 1 in 1.5 million."""
_HIDDEN = 8.0
"""An update is dropped if sampled coordinates misestimate its squared norm by more than this factor, beyond sampling error."""
_TYPICAL = 2.0
"""If sampled coordinates misestimate the median update's squared norm by more than this factor, all coordinates are used."""


@dataclass(frozen=True)
class Shown:
    """Unbiased estimates of m updates' squared norms from sampled coordinates, and their standard errors; each shape (m,)."""

    squares: Matrix
    errors: Matrix


def choose_runs(sizes: Sequence[int], size: int | None, seed: int, server_round: int) -> list[Runs] | None:
    """Sample blocks of consecutive coordinates, about ``size`` coordinates in all, from vectors of lengths ``sizes``.

    Returns the block indices for each vector, or None (use all coordinates) if ``size`` is None or covers them all.
    """
    share = 1.0 if size is None else size / sum(sizes)
    if share >= 1:
        return None
    rng = generator(seed, "sketch", round_=server_round)
    counts = [max(1, round(share * runs_of(d))) for d in sizes]
    return [np.sort(rng.permutation(runs_of(d))[:count]) for d, count in zip(sizes, counts, strict=True)]


def shown(compressors: Sequence[Compressor], vectors: Sequence[Sequence[Payload]], runs: Sequence[Runs]) -> Shown:
    """Estimate each update's squared norm from sampled coordinates. ``runs`` lists each payload's sampled blocks."""
    squares, variances = np.zeros(len(vectors)), np.zeros(len(vectors))
    for i, payloads in enumerate(vectors):
        for compressor, payload, chosen in zip(compressors, payloads, runs, strict=True):
            energies = energies_of_runs(compressor.decompress(payload).reshape(-1), chosen)
            squares[i] += energies.sum() * scale_of(payload.size, chosen)
            unseen = 1 - chosen.size / runs_of(payload.size)
            if chosen.size > 1:  # a sum of s out of N, drawn without replacement
                variances[i] += runs_of(payload.size) ** 2 / chosen.size * unseen * float(energies.var(ddof=1))
    return Shown(squares, np.sqrt(variances))


def misleading(norms: Matrix, seen: Shown) -> npt.NDArray[np.bool_] | None:
    """Flag the updates whose exact l2 ``norms`` contradict the estimates ``seen``, made from sampled coordinates.

    Filters cannot see energy in unsampled coordinates. An update is flagged if its true and estimated squared norms differ by
    more than a factor of 8, after allowing 5 standard errors. The errors come from the sampled coordinates only, so hidden
    energy cannot widen them. The factor leaves room for honest updates with uneven arrays. Up to sampling error, an unflagged
    update is less than three times as long as it appears.

    Returns a mask of shape (m,), or None if the sample is unusable: the median of estimate over truth is outside [1/2, 2].
    """
    squares = np.square(norms)
    nonzero = squares > 0
    if not nonzero.any():
        return np.zeros(norms.size, np.bool_)
    typical = float(np.median(seen.squares[nonzero] / squares[nonzero]))
    if not 1 / _TYPICAL <= typical <= _TYPICAL or not math.isfinite(typical):
        return None
    room = _DEVIATIONS * seen.errors
    return np.asarray((squares > _HIDDEN * (seen.squares + room)) | (seen.squares - room > _HIDDEN * squares))

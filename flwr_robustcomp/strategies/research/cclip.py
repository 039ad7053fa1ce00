"""Centred clipping as its authors run it, around the last round's aggregate; for comparisons."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Unpack

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.wire.flower import LOG

__all__ = ["CClip"]

_CENTRE = "centre"


class CClip(CompressedStrategy):
    """Move the last aggregate by the mean of the updates' differences from it, each clipped (Karimireddy et al. 2021).

    Parameters
    ----------
    tau : float
        The l2 norm to which a difference is clipped, positive. The default is ByzFL's, and suits only updates of that scale.
    iterations : int
        Steps in each round, at least 1.
    step_size : float
        The server learning rate.
    **options
        See `CompressedStrategy`.

    Notes
    -----
    It holds a matrix of m x d numbers. The filter ``centred-clipping`` needs none, but starts from zero in each round, and
    chooses its own radius.

    Examples
    --------
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.strategies import CClip
    >>> CClip(compressor=Identity(), tau=1.0).iterations
    1
    """

    def __init__(
        self, *, tau: float = 100.0, iterations: int = 1, step_size: float = 1.0, **options: Unpack[SharedOptions]
    ) -> None:
        require(0 < tau < math.inf, "tau", tau, "positive and finite")
        require(iterations >= 1, "iterations", iterations, "at least 1")
        check_step_size(step_size)
        super().__init__(**options)
        self.tau = tau
        self.iterations = iterations
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> CClip: tau %g, %d iterations, step size %g", self.tau, self.iterations, self.step_size)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the new centre, which is also the next round's state."""
        rows = round_.rows(round_.layout.working_dtype)  # (m, d)
        centre = state.get(_CENTRE, torch.zeros_like(rows[0]))
        for _ in range(self.iterations):
            differences = rows - centre
            distances = torch.linalg.vector_norm(differences, dim=1, dtype=torch.float64)
            factors = torch.from_numpy(shortening(distances.numpy(), self.tau) / len(rows))
            centre = centre + factors.to(rows.dtype) @ differences
        return Outcome(centre.clone(), [1 / len(rows)] * len(rows), self.step_size, state={_CENTRE: centre})

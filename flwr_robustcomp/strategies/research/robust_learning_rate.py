"""The robust learning rate, a published defence against backdoors, for comparisons."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Unpack

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.wire.flower import LOG

__all__ = ["RobustLearningRate"]

_DEVIATIONS = 1.25
"""The default margin, in standard deviations of a sum of random signs."""


class RobustLearningRate(CompressedStrategy):
    """Average the updates, and reverse each coordinate on whose sign too few of them agree (Ozdayi et al. 2021).

    Parameters
    ----------
    threshold : float, optional
        The least margin of a coordinate's signs, as a share of the m updates; in (0, 1]. The paper's theta is a count. By
        default it is 1.25 sqrt(m), rounded up.
    step_size : float
        The server learning rate.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    The margin is the absolute sum of the signs, and must be well above the attackers' number. The default gives the margins
    of the authors' experiments (``src/runner.sh``), in which a tenth of the nodes attack: 4 of 10, 8 of 33 and 8 of 40. Non-IID
    nodes often miss it, which costs accuracy. The rule bounds no length, and a compressor's noise changes signs. It holds a
    matrix of m x d numbers.

    It gives the step of BackFed, except that the updates have equal weights, because a node can lie about its size.

    Examples
    --------
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.strategies import RobustLearningRate
    >>> RobustLearningRate(compressor=Identity()).least_margin(10)
    4
    """

    def __init__(self, *, threshold: float | None = None, step_size: float = 1.0, **options: Unpack[SharedOptions]) -> None:
        require(threshold is None or 0 < threshold <= 1, "threshold", threshold, "a share of the updates, in (0, 1]")
        check_step_size(step_size)
        super().__init__(**options)
        self.threshold = threshold
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> RobustLearningRate: threshold %s, step size %g", self.threshold or "by the nodes", self.step_size)
        super().summary()

    def least_margin(self, updates: int) -> int:
        """Return the paper's theta for a round with this number of updates."""
        if self.threshold is None:
            return min(updates, math.ceil(_DEVIATIONS * math.sqrt(updates)))
        return trim_of(float(self.threshold), updates)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the mean, reversed in the disputed coordinates."""
        weights = [1 / len(round_)] * len(round_)
        mean = round_.sum(weights)
        margins = round_.rows(round_.layout.working_dtype).sign_().sum(dim=0).abs()
        agreed = margins >= self.least_margin(len(round_))
        return Outcome(torch.where(agreed, mean, -mean), weights, self.step_size)

"""The robust learning rate, a published defence against backdoors, for comparisons."""

from __future__ import annotations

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


class RobustLearningRate(CompressedStrategy):
    """Average the updates, and reverse each coordinate on whose sign too few of them agree (Ozdayi et al. 2021).

    Parameters
    ----------
    threshold : float
        The least margin of a coordinate's signs, as a share of the updates; in (0, 1]. The paper's theta is a count.
    step_size : float
        The server learning rate.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    The margin is the absolute sum of the signs, and must be well above the attackers' number. The paper asks for 4 of 10
    against one attacker, and the default suits two. Non-IID nodes often miss it, which costs accuracy. The rule bounds no
    length, and a compressor's noise changes signs. It holds a matrix of m x d numbers.

    It gives the step of BackFed, except that the updates have equal weights, because a node can lie about its size.

    Examples
    --------
    >>> from flwr_robustcomp import Identity
    >>> from flwr_robustcomp.strategies import RobustLearningRate
    >>> RobustLearningRate(compressor=Identity()).threshold
    0.5
    """

    def __init__(self, *, threshold: float = 0.5, step_size: float = 1.0, **options: Unpack[SharedOptions]) -> None:
        require(0 < threshold <= 1, "threshold", threshold, "a share of the updates, in (0, 1]")
        check_step_size(step_size)
        super().__init__(**options)
        self.threshold = threshold
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> RobustLearningRate: threshold %g, step size %g", self.threshold, self.step_size)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the mean, reversed in the disputed coordinates."""
        weights = [1 / len(round_)] * len(round_)
        mean = round_.sum(weights)
        margins = round_.rows(round_.layout.working_dtype).sign_().sum(dim=0).abs()
        agreed = margins >= trim_of(float(self.threshold), len(round_))
        return Outcome(torch.where(agreed, mean, -mean), weights, self.step_size)

"""signSGD with majority vote (Bernstein et al. 2019), the baseline in Ghosh et al. 2020."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Unpack

from torch import Tensor

from flwr_robustcomp.compressors import Sign
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.base import CompressedStrategy, RoundOptions
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.server_step import check_step_size
from flwr_robustcomp.wire.flower import LOG

__all__ = ["SignMajorityVote"]


class SignMajorityVote(CompressedStrategy):
    """signSGD with majority vote: each coordinate moves by ``step_size`` in the direction that most clients vote for.

    Parameters
    ----------
    compressor : Sign or Packing
        Must be `Sign`, or a `Packing` that uses it.
    step_size : float
        The step of each coordinate.
    **options
        Passed to `CompressedStrategy`.

    Notes
    -----
    A tied coordinate does not move. No norm is computed and no update is trimmed. Whatever the clients send, the vote moves a
    coordinate by at most ``step_size`` in a round. Buffers and running statistics sent exactly take the median instead.

    Examples
    --------
    >>> from flwr_robustcomp import SignMajorityVote
    >>> SignMajorityVote(step_size=0.01).packing.compressor
    Sign(plus_zero=False)
    """

    def __init__(
        self, *, compressor: Sign | Packing | None = None, step_size: float = 1.0, **options: Unpack[RoundOptions]
    ) -> None:
        check_step_size(step_size)
        super().__init__(compressor=Sign() if compressor is None else compressor, **options)
        chosen = self.packing.compressor
        require(isinstance(chosen, Sign), "compressor", chosen, "Sign() for a majority vote")
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> SignMajorityVote settings:")
        LOG.info("\t│\t└── Step size: %g", self.step_size)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the majority's sign in each coordinate as the step."""
        ballots = [1.0] * len(round_)
        return Outcome(round_.sum(ballots).sign_(), ballots, self.step_size)

"""signSGD with majority vote, and AlignIns: published rules for comparisons."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Unpack

from torch import Tensor

from flwr_robustcomp.compressors import Sign
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.server_step import check_step_size
from flwr_robustcomp.defence.verdicts import Verdict
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.rules.alignment import clipped_weights, model_cosines, near_median, sign_agreements
from flwr_robustcomp.strategies.base import CompressedStrategy, RoundOptions, SharedOptions
from flwr_robustcomp.wire.flower import LOG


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


class AlignIns(CompressedStrategy):
    """Drop updates of unusual direction, clip the rest to their median norm, and average them (Xu, Zhang and Hu 2025).

    Parameters
    ----------
    cosine_radius : float
        How many standard deviations an update's cosine with the model may lie from the median (the paper's lambda_c).
    sign_radius : float
        How many standard deviations its agreement with the majority's signs may lie from the median (lambda_s).
    ratio : float
        The share of an update's coordinates, largest first, whose signs are compared; in (0, 1].
    step_size : float
        The server learning rate.
    **options
        Passed to `CompressedStrategy`; ``compressor`` is required.

    Notes
    -----
    The defaults are the authors' (arXiv 2503.07978). The rule takes no ``trim``, and drops some honest updates in most rounds.
    If it drops all, the round is skipped. It holds the decompressed updates as a matrix of m x d numbers.

    Unlike in the authors' code, the kept updates have equal weights, because a node can lie about its size. A score exactly at
    the radius passes, so equal scores drop nobody. Arrays that bypass compression, such as BatchNorm's statistics, are not
    scored and take the median.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign
    >>> from flwr_robustcomp.strategies import AlignIns
    >>> AlignIns(compressor=L1Sign()).ratio
    0.3
    """

    def __init__(
        self,
        *,
        cosine_radius: float = 1.0,
        sign_radius: float = 1.0,
        ratio: float = 0.3,
        step_size: float = 1.0,
        **options: Unpack[SharedOptions],
    ) -> None:
        require(0 < cosine_radius < math.inf, "cosine_radius", cosine_radius, "positive and finite")
        require(0 < sign_radius < math.inf, "sign_radius", sign_radius, "positive and finite")
        require(0 < ratio <= 1, "ratio", ratio, "in (0, 1]")
        check_step_size(step_size)
        super().__init__(**options)
        self.cosine_radius = cosine_radius
        self.sign_radius = sign_radius
        self.ratio = ratio
        self.step_size = step_size

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> AlignIns settings:")
        LOG.info("\t│\t├── Compressor: %s", self._compression)
        LOG.info("\t│\t├── Cosine radius: %g | sign radius: %g | ratio: %g", self.cosine_radius, self.sign_radius, self.ratio)
        LOG.info("\t│\t└── Step size: %g", self.step_size)
        super().summary()

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Return the clipped mean of the updates that pass both tests."""
        norms = dict(zip(round_.nodes, round_.norms(), strict=True))
        dropped = self._outliers(round_)
        kept = [node for node in round_.nodes if node not in dropped]
        if not kept:
            raise SkippedRound("AlignIns dropped every update", norms=norms, trimmed=norms, filtered=dropped)
        kept_weights = dict(zip(kept, clipped_weights([norms[node] for node in kept]), strict=True))
        weights = [kept_weights.get(node, 0.0) for node in round_.nodes]
        return Outcome(round_.packed_sum(weights), weights, self.step_size, norms=norms, filtered=dropped)

    def _outliers(self, round_: Round) -> dict[int, Verdict]:
        """Return the first test that each dropped node fails."""
        # The authors' updates are the negatives of ours. That changes no score's distance from its median.
        updates = round_.rows(round_.layout.working_dtype)  # (m, d)
        updates.nan_to_num_()  # a payload that overflows on decoding must not spoil the other nodes' scores
        model = round_.layout.flatten_finite(round_.model)
        usual_cosines = near_median(model_cosines(updates, model), self.cosine_radius)
        usual_signs = near_median(sign_agreements(updates, self.ratio), self.sign_radius)
        dropped = {}
        for node, usual_cosine, usual_sign in zip(round_.nodes, usual_cosines, usual_signs, strict=True):
            if not usual_cosine:
                dropped[node] = Verdict("model-alignment", share=0.0)
            elif not usual_sign:
                dropped[node] = Verdict("sign-alignment", share=0.0)
        return dropped

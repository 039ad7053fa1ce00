"""Robust compressed gradient descent: Algorithms 1, 2 and 3 of Ghosh et al. 2020 as one Flower strategy."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Literal, Unpack, get_args

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.defence.budget import verdicts
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound, in_content_order, in_node_order
from flwr_robustcomp.defence.server_step import check_step_size
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import check_trim, trim_of
from flwr_robustcomp.filters.clipping import shortest
from flwr_robustcomp.ops.norms import NORM_ORDERS
from flwr_robustcomp.strategies.base import CompressedStrategy, SharedOptions
from flwr_robustcomp.strategies.flower.private import enclosing_wrapper
from flwr_robustcomp.strategies.guarantee import guarantee_line
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.theory import Theorem
from flwr_robustcomp.wire.flower import LOG

NormSource = Literal["compressed", "reported"]
"""Rank updates by compressed norm (Ghosh et al., Algorithm 2), or by max(that, the client's reported norm) (Algorithm 1)."""


class NormThreshold(CompressedStrategy):
    """Drop the updates of largest norm and average the rest in the compressed domain.

    With ``trim=0`` it is vanilla compressed gradient descent; with error feedback on the clients and ``trim=0`` it is
    Algorithm 3 of Ghosh et al. 2020; with error feedback and a positive ``trim`` it is the variant in their experiments.

    Parameters
    ----------
    trim : int or float
        How many updates to drop: a count, or a fraction in [0, 0.5), rounded up. By default it is a fifth in a run config, and
        the number of attackers in a scenario.
    norm : {"compressed", "reported"}
        Whether to sort by the norm of the compressed update, or by the larger of that and the one that clients report with
        ``CompressionMod(report_norm=norm_order)``.
    norm_order : {1, 2, inf}
        The order of the norm: 1, 2 or inf.
    step_size : float
        The server learning rate; 1 if clients reply with weights.
    weighting : {"equal", "examples"}
        How kept updates are weighted. "examples" lets clients choose their own weight; see docs/reference/threat-model.md.
    **options
        Passed to `CompressedStrategy`, such as ``compressor`` and ``radius``.

    Raises
    ------
    ConfigurationError
        For a value out of range, and for norm="compressed" with a compressor that does not embed the norm.

    Notes
    -----
    Replies that fail screening do not count towards ``trim``. The round is skipped unless more than 2 * trim replies remain.
    Guarantees: Theorems 1 to 3 of Ghosh et al. 2020. If clients take Newton steps, this is COMRADE (`theory.TrimmedNewton`).

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> strategy = NormThreshold(compressor=L1Sign(), trim=2, step_size=0.5)
    >>> strategy.check_nodes(10)
    """

    def __init__(
        self,
        *,
        trim: int | float = 0,
        norm: NormSource = "compressed",
        norm_order: float = 2,
        step_size: float = 1.0,
        weighting: Literal["equal", "examples"] = "equal",
        **options: Unpack[SharedOptions],
    ) -> None:
        check_trim(trim)
        require(norm in get_args(NormSource), "norm", norm, f"one of {', '.join(get_args(NormSource))}")
        require(norm_order in NORM_ORDERS, "norm_order", norm_order, "one of 1, 2, inf")
        check_step_size(step_size)
        require(weighting in ("equal", "examples"), "weighting", weighting, "one of equal, examples")
        super().__init__(
            norm_order=norm_order if norm == "reported" else None,
            weight_required=weighting == "examples",
            **options,
        )
        require(
            norm == "reported" or self.packing.embeds_norm or trim == 0,
            "norm",
            norm,
            f'"reported" for the compressor {self.packing.compressor.name!r}, whose output does not embed the norm (section 5)',
        )
        self.trim = trim
        self.norm = norm
        self.norm_order = self.receiver.sort_order = norm_order
        self.step_size = step_size
        self.weighting = weighting
        self._said = False

    def _private_quorum(self) -> int:
        """Return the fewest replies that the noise of a privacy wrapper around this strategy fits; 0 without a wrapper.

        A kept update has the weight 1 / (m - trim). With m <= 2 trim, malformed replies would lower the trim.
        """
        wrapper = enclosing_wrapper()
        if wrapper is None:
            return 0
        trim = int(self.trim)
        return max(int(wrapper.num_sampled_clients) + trim, 2 * trim + 1)

    def _round_plan(self, server_round: int) -> RoundPlan:
        plan = super()._round_plan(server_round)
        return replace(plan, believes_sizes=self.weighting == "examples", quorum=self._private_quorum())

    def _need(self) -> MinimumNodes:
        need = super()._need()
        quorum = self._private_quorum()
        if not quorum:
            return need

        def check(nodes: int) -> None:
            need.check(nodes)
            replies = self.arrivals.enough(nodes)
            require(replies >= quorum, "replies", replies, f"at least {quorum} for the privacy guarantee")

        return MinimumNodes(f"The privacy wrapper's num_sampled_clients with trim = {self.trim}", check)

    def check_nodes(self, nodes: int) -> None:
        """Raise `ConfigurationError` unless ``nodes`` exceeds twice the number of updates to drop."""
        super().check_nodes(nodes)
        require(2 * trim_of(self.trim, nodes) < nodes, "trim", self.trim, f"less than half of {nodes} replies")

    def trimmed_by_norm(self, nodes: int) -> tuple[int, float]:
        """Return how many updates are trimmed in a round of ``nodes`` replies, and the order of the norm that ranks them."""
        return trim_of(self.trim, nodes), self.norm_order

    def outside_theory(self, layout: Layout, nodes: int, adversary: Adversary = "arbitrary") -> tuple[int, str] | None:
        """Return a log level and a message if the theorem of Ghosh et al. 2020 does not cover this run; otherwise None."""
        return guarantee_line(
            self.packing,
            layout,
            nodes,
            self.trim,
            theorem=self.theorem,
            norm_order=self.norm_order,
            adversary=adversary,
        )

    @property
    def theorem(self) -> Theorem:
        """The number of the theorem in Ghosh et al. 2020: 1 if ranking by reported norms, 2 if by norms after compression."""
        return 1 if self.norm == "reported" else 2

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> NormThreshold settings:")
        LOG.info("\t│\t├── Compressor: %s", self._compression)
        LOG.info("\t│\t├── Trim: %s, by the %s l%g norm", self.trim, self.norm, self.norm_order)
        LOG.info("\t│\t└── Step size: %g | radius: %s | weighting: %s", self.step_size, self.radius, self.weighting)
        super().summary()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Sample as `FedAvg` does, and log once if no theorem covers this run."""
        messages = list(super().configure_train(server_round, arrays, config, grid))
        if messages and not self._said:
            self._said = True
            if (line := self.outside_theory(self.receiver.expected.layout, len(messages))) is not None:
                LOG.log(*line)
        return messages

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Drop the ``trim`` updates of largest norm, and average the rest in compressed form, as in Ghosh et al. 2020."""
        reordered = in_content_order(round_)
        return in_node_order(self._mean_of_shortest(reordered), round_, reordered)

    def _mean_of_shortest(self, round_: Round) -> Outcome:
        trim, m = round_.to_trim(self.trim), len(round_)
        if 2 * trim >= m:
            raise SkippedRound(f"trimming {trim} needs more than {2 * trim} accepted replies, got {m}")
        norms = round_.norms(self.norm_order)
        kept = shortest(norms, m - trim)
        weights = np.zeros(m)
        weights[kept] = self._weights([round_.updates[i] for i in kept])
        norm_of = dict(zip(round_.nodes, norms, strict=True))
        return Outcome(
            round_.packed_sum(weights.tolist()),
            weights.tolist(),
            self.step_size,
            norms=norm_of,
            threshold=max(norms[i] for i in kept),
            sizes={update.node_id: update.weight for update in round_.updates if self.weighting == "examples"},
            filtered=verdicts(
                {update.node_id: "norm" for update, weight in zip(round_.updates, weights, strict=True) if not weight},
                norm_of,
                {},
                {},
            ),
        )

    def _weights(self, kept: Sequence[Update]) -> list[float]:
        """Return the weights of the kept updates; they sum to one."""
        if self.weighting == "equal":
            return [1.0 / len(kept)] * len(kept)
        total = math.fsum(update.weight for update in kept)
        return [max(update.weight / total, sys.float_info.min) for update in kept]  # a weight of 0 would mean "trimmed"

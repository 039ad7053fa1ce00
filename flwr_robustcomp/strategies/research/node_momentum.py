"""A momentum for each node, kept by the server: RoSDHB (Gupta et al. 2025), and DeMoA (Otsuka et al. 2026)."""

from __future__ import annotations

from typing import Any, ClassVar

from torch import Tensor

from flwr_robustcomp.compressors.packing.packing import decompress_spans
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.core.filtering import check_rule_fits_packing
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.research.node_vectors import NodeVectors
from flwr_robustcomp.wire.flower import LOG

__all__ = ["NodeMomentum"]


class NodeMomentum(NodeVectors):
    """Filter and average per-node momenta h_i <- beta h_i + (1 - beta) Q(x_i), kept on the server, instead of the updates.

    Parameters
    ----------
    beta : float
        In [0, 1). With 0 a momentum is the node's last update; without ``most_absent`` that is `RobustCompressed`.
    most_absent : int
        How many absent nodes still add their last momentum.
    **options
        Those of `RobustCompressed`, which does the rest.

    Notes
    -----
    Designed for ``RandomK(unbiased=True, shared=True)``. A shared mask adds no heterogeneity: equal updates give equal bytes.
    The momentum averages over the masks of about 1 / (1 - beta) rounds. With a robust filter, the mean squared gradient falls
    to a floor set by the nodes' dissimilarity (Gupta et al. 2025, "Reconciling Communication Compression and
    Byzantine-Robustness in Distributed Learning"). `theory.RoSDHB` gives the floor and the step sizes. Nodes keep no state.

    *Cost.* The server keeps one dense vector per node, also in checkpoints, and a round briefly needs up to twice that. Beyond
    ``memory_limit`` they move to temporary files. ``precision="half"`` takes 2 bytes per number, with a relative error of up to
    about 1/256 / (1 - beta): 4 % with ``beta=0.9``, and too much with 0.99.

    *Absent nodes.* By default a node that missed the last round restarts from zero, so memory is bounded by one round's nodes.
    But a small sample can be largely Byzantine by chance (`theory.DeMoA`). With ``most_absent``, the last momenta of
    absent nodes are aggregated too, and a fractional ``trim`` applies to all momenta. That is delayed momentum aggregation
    (Otsuka, Takezawa and Yamada 2026); its step size scales with the participation rate (`theory.DeMoA`). It is off by default,
    because stale momenta can cost accuracy. If you turn it on:

    - Use a small ``beta``, or 0: a momentum averages about 1 / (1 - beta) of its node's rare participations.
    - Momenta have no age limit. The oldest is dropped only when more than ``most_absent`` nodes are absent.

    Examples
    --------
    >>> from flwr_robustcomp import RandomK
    >>> from flwr_robustcomp.strategies import NodeMomentum
    >>> NodeMomentum(compressor=RandomK(ratio=0.1, unbiased=True, shared=True), trim=0.2, beta=0.9).beta
    0.9
    """

    what: ClassVar[str] = "momentum"

    def __init__(self, *, beta: float = 0.9, most_absent: int = 0, **options: Any) -> None:
        require(0 <= beta < 1, "beta", beta, "in [0, 1)")
        super().__init__(most_absent=most_absent, **options)
        one_mask = all(getattr(compressor, "shared", False) for compressor in self.packing.compressors if compressor.sparse)
        kept = most_absent > 0 or self.fraction_train == 1
        # A momentum of few updates is as sparse as they are. With a mask for all nodes, zeros are at least at the same places.
        check_rule_fits_packing(self.rule, self.packing, self.trim, dense=beta > 0 and one_mask and kept)
        self.beta = beta
        self.absent_vote = most_absent > 0
        allowed = "equal unless most_absent is 0, because absent nodes report no size: declare sizes in a roster"
        require(not self.absent_vote or self.weighting == "equal", "weighting", self.weighting, allowed)

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> NodeMomentum: beta %g, votes of absent nodes: %d at most", self.beta, self.most_absent)
        super().summary()

    def changed(self, vector: Tensor | None, update: Update, round_: Round) -> Tensor:
        """Return a node's new momentum, beta ``vector`` + (1 - beta) ``update``; a ``vector`` of None counts as zero."""
        momentum = decompress_spans(update.payloads, round_.spans, round_.layout.working_dtype).mul_(1 - self.beta)
        return momentum if vector is None else momentum.add_(vector, alpha=self.beta)

"""A momentum for each node, kept by the server: RoSDHB (Gupta et al. 2025), and DeMoA (Otsuka et al. 2026)."""

from __future__ import annotations

from typing import Any, ClassVar

from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing.spans import decompress_spans
from flwr_robustcomp.strategies.core.filtering import check_served
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.research.node_vectors import NodeVectors

__all__ = ["NodeMomentum"]


class NodeMomentum(NodeVectors):
    """Filter and average the momenta h_i <- beta h_i + (1 - beta) Q(x_i) in the place of the updates.

    Parameters
    ----------
    beta : float
        In [0, 1). With 0 a momentum is the node's last update; without ``most_absent`` that is `RobustCompressed`.
    most_absent : int
        How many absent nodes vote with their last momentum.
    **options
        Those of `RobustCompressed`, which does the rest.

    Notes
    -----
    Made for ``RandomK(unbiased=True, shared=True)``. One mask a round for all nodes leaves honest payloads as heterogeneous as
    the updates are, and no more: nodes with equal updates send equal bytes. The momentum averages over the masks of about 1 /
    (1 - beta) rounds. With a robust filter the mean squared gradient then falls to a floor that the dissimilarity of the nodes
    sets (Gupta et al. 2025, "Reconciling Communication Compression and Byzantine-Robustness in Distributed Learning").
    `theory.RoSDHB` says how high that floor is, and which steps are small enough. Nodes keep no state.

    *Cost.* The server holds a dense vector for each node, in checkpoints too, and multiplies dense vectors. A round needs up to
    twice their memory for a while. Beyond ``memory_limit`` they lie in temporary files. ``precision="half"`` takes 2 bytes for
    each number. Its relative error is then up to about 1/256 / (1 - beta): 4 % with ``beta=0.9``, and too much with 0.99.

    *Absent nodes.* By default a node that was not heard in the last round starts from zero, and memory never exceeds one
    round's nodes. Where a round asks few of them, many of these can be Byzantine by chance, and no filter of one round helps.
    With ``most_absent`` absent nodes keep their vote, and a ``trim`` that is a share is one of all voters. That is delayed
    momentum aggregation (Otsuka, Takezawa and Yamada 2026). `theory.sampling_failure` says how probable such a round is without
    it, and `theory.DeMoA` what it costs: steps in proportion to how often a node is heard. Two things change with it:

    - A momentum is a mean over about 1 / (1 - beta) of a node's own turns, and these are rare. Take a small ``beta``, or 0.
    - A vote has no largest age. Whoever was absent longest loses it once more than ``most_absent`` others are absent. A node
      that is gone for good votes until then.

    Absent votes come from older models and can cost accuracy, so they are off by default.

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
        check_served(self.rule, self.packing, self.trim, dense=beta > 0 and one_mask and kept)
        self.beta = beta
        self.absent_vote = most_absent > 0
        allowed = "equal unless most_absent is 0, because absent nodes report no size: declare sizes in a roster"
        require(not self.absent_vote or self.weighting == "equal", "weighting", self.weighting, allowed)

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> NodeMomentum: beta %g, votes of absent nodes: %d at most", self.beta, self.most_absent)
        super().summary()

    def changed(self, vector: Tensor | None, update: Update, round_: Round) -> Tensor:
        """Mix the update into the momentum."""
        momentum = decompress_spans(update.payloads, round_.spans, round_.layout.working_dtype).mul_(1 - self.beta)
        return momentum if vector is None else momentum.add_(vector, alpha=self.beta)

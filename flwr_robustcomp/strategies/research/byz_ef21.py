"""Byz-EF21 (Rammal et al. 2024): node and server both keep a running estimate of the node's updates."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

import torch
from flwr.app import Message, RecordDict
from torch import Tensor

from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.research.node_vectors import NodeVectors
from flwr_robustcomp.wire.flower import LOG, addressed
from flwr_robustcomp.wire.protocol.ef21_estimate import ESTIMATE, Estimate, mended, moved

__all__ = ["ByzEF21"]

_LARGE = (2**12, 2**12)
"""Shape of the hypothetical array on which a compressor is validated before the model is known."""


class ByzEF21(NodeVectors):
    """Byz-EF21: nodes send C(x_i - g_i); the server filters and averages the estimates g_i <- g_i + C(x_i - g_i).

    Parameters
    ----------
    most_absent : int
        How many estimates of absent nodes to keep. The oldest are dropped, and restart from zero.
    **options
        Those of `RobustCompressed`, which does the rest.

    Raises
    ------
    ConfigurationError
        If the compressor is neither contractive nor unbiased, or lacks `Compressor.exact_decode`.

    Notes
    -----
    C is the compressor. As the updates x_i converge, x_i - g_i vanishes, and so does the compression error. Filters then see
    only the true heterogeneity, however few bits nodes send. Any contraction factor delta > 0 works (`theory.ByzEF21BC`). With
    ``ClientMomentum(beta, double=True)`` on the nodes this is Byz-DM21, designed for small batches.

    *Unbiased compressors* need not contract: a node then corrects only a fraction of the error in g_i per round (`mended`).
    That is Byz-DASHA, and with ``PAGE(p)`` on the nodes Byz-DASHA-PAGE (`theory.ByzDashaPage`).

    *Clients need no option.* The server's messages make `CompressionMod` keep an estimate instead of a residual. A client
    without this support sends its whole update. So do clients that clip for differential privacy, whose bound does not cover a
    difference.

    *Synchronisation.* Messages carry a digest of the estimate (`Estimate`). If the digests match, the server adds the reply to
    its g_i. A node that lacks that g_i starts from zero, and its reply replaces g_i. Any other reply is ignored. So lost, late
    or rejected replies and restarts on either side are safe. A false digest corrupts only its sender's estimate.

    *Cost.* The server keeps m d numbers in working precision, in memory and in checkpoints, for m = the round's nodes +
    ``most_absent``. A round briefly needs up to twice that. Beyond ``memory_limit`` they move to temporary files. Nodes keep
    one dense vector, or two with an unbiased compressor.

    ``precision="half"`` takes 2 bytes per number on the server. Both sides round the estimate by up to 1/256 after each reply.
    The next difference corrects that, so errors do not accumulate: for constant updates they stay within 0.5 % of the norm,
    with top-k and with unbiased random-k.

    Examples
    --------
    >>> from flwr_robustcomp import TopK
    >>> from flwr_robustcomp.strategies import ByzEF21
    >>> ByzEF21(compressor=TopK(ratio=0.1), trim=0.2).most_absent
    100
    """

    what: ClassVar[str] = "estimate"

    def __init__(self, *, most_absent: int = 100, **options: Any) -> None:
        super().__init__(most_absent=most_absent, **options)
        require(self.packing.folds == 1, "bits", getattr(self.packing.compressor, "bits", None), "at least 1 for EF21")
        for compressor in self.packing.compressors:
            sound = mended(compressor, _LARGE) is not None
            require(sound, "compressor", compressor, "one with a delta, as top-k and drive have, or an unbiased one")
            require(compressor.exact_decode, "compressor", compressor, "one that unpacks to the same bits on every machine")

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> ByzEF21: one dense vector for each node, and for %d absent ones at most", self.most_absent)
        super().summary()

    def told(self, messages: Iterable[Message]) -> Iterable[Message]:
        """Add to each message a hash of the server's EF21 estimate for that node, so the node can check that they agree."""
        held = self.vectors_in(self.carried)
        return [
            addressed(
                RecordDict({**message.content, ESTIMATE: _name(held.get(message.metadata.dst_node_id)).record()}),
                message.metadata,
            )
            for message in messages
        ]

    def estimate_of(self, node_id: int) -> Tensor | None:
        """Return the server's EF21 estimate g_i of a node's updates, or None if it has none."""
        return self.vectors_in(self.carried).get(node_id)

    def changed(self, vector: Tensor | None, update: Update, round_: Round) -> Tensor:
        """Return a node's new EF21 estimate: the old one, ``vector``, plus the difference that the node sent.

        If the node sent a whole update, that replaces the estimate. A difference is ignored if the two sides' estimates differ.
        """
        reported, dtype = Estimate.told_by(update.message), round_.layout.working_dtype
        if reported is not None and reported.digest != _name(vector).digest:
            # A late reply can be the difference from an estimate that is gone: by itself it says nothing of the update.
            return torch.zeros(round_.layout.dim, dtype=dtype, device="cpu") if vector is None else vector
        whole = reported is None or reported.anew
        return moved(None if whole else vector, update.payloads, round_.spans, dtype)


def _name(vector: Tensor | None) -> Estimate:
    return Estimate.of(None if vector is None else [vector])

"""An estimate of each node's updates, which node and server both keep: Byz-EF21 (Rammal et al. 2024)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

import torch
from flwr.app import Message, RecordDict
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG, addressed
from flwr_robustcomp.protocol.ef21_estimate import ESTIMATE, Estimate, mended, moved
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.research.node_vectors import NodeVectors

__all__ = ["ByzEF21"]

_LARGE = (2**12, 2**12)
"""Shape of a large array, for which a compressor is judged before there is a model."""


class ByzEF21(NodeVectors):
    """Nodes send C(x_i - g_i); the server filters and averages the estimates g_i <- g_i + C(x_i - g_i).

    Parameters
    ----------
    most_absent : int
        How many estimates of absent nodes to keep. The oldest are dropped, and restart from zero.
    **options
        Those of `RobustCompressed`, which does the rest.

    Raises
    ------
    ConfigurationError
        For a compressor that neither contracts nor is unbiased: differences would grow. Or for one that does not unpack to the
        same bits on every machine (`Compressor.exact_decode`).

    Notes
    -----
    Where updates settle, the differences vanish, and with them what compression adds. So filters see honest nodes as
    heterogeneous as they are, however few bits they send. `theory.ByzEF21BC` has the theorem: any delta > 0 will do. With
    ``ClientMomentum(beta, double=True)`` on the nodes it is Byz-DM21, made for gradients of small batches.

    *Unbiased compressors* need not contract. Through them a node mends only a part of what g_i is off by (`mended`).
    That is Byz-DASHA, and with ``PAGE(p)`` on the nodes Byz-DASHA-PAGE. `theory.ByzDashaPage` has the theorem.

    *Clients need no option.* The server's messages say that there is an estimate. `CompressionMod` then keeps one, in the place
    of a residual. A client that knows nothing of it sends its whole update, which counts as such.

    *Both sides have the same bits, or begin anew.* Messages and replies name an estimate by its digest (`Estimate`). A reply
    counts on top of the server's estimate if it names that one, by itself if the node does not have it, and not at all if it
    names another, as a late one can. So a reply that was lost, late or rejected, a node that was restarted and a server that
    resumed need no care. A node that lies about it spoils its own estimate alone.

    *Cost.* m d numbers of the model's working precision on the server, in memory and in checkpoints, m being the nodes of a
    round and ``most_absent`` more. A round needs up to twice that for a while. Beyond ``memory_limit`` they lie in temporary
    files. Nodes keep one dense vector, and two with an unbiased compressor.

    *Half precision* (``precision="half"``) takes 2 bytes for each number on the server. Both sides then round an estimate after
    each reply, by up to 1/256 of each number. The next difference has what that changed, so errors do not add up, but they do
    not vanish either: of updates that stay the same, estimates end within 0.5 % of their length, with top-k as with unbiased
    random-k.

    *Under clipping for differential privacy* clients send whole updates, because the bound says nothing of a difference.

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
        for compressor in self.packing.compressors:
            sound = mended(compressor, _LARGE) is not None
            require(sound, "compressor", compressor, "one with a delta, as top-k and drive have, or an unbiased one")
            require(compressor.exact_decode, "compressor", compressor, "one that unpacks to the same bits on every machine")

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> ByzEF21: one dense vector for each node, and for %d absent ones at most", self.most_absent)
        super().summary()

    def told(self, messages: Iterable[Message]) -> Iterable[Message]:
        """Name to each node the estimate that the server has of it."""
        held = self.vectors_in(self.carried)
        return [
            addressed(
                RecordDict({**message.content, ESTIMATE: _name(held.get(message.metadata.dst_node_id)).record()}),
                message.metadata,
            )
            for message in messages
        ]

    def estimate_of(self, node_id: int) -> Tensor | None:
        """Return the estimate of a node."""
        return self.vectors_in(self.carried).get(node_id)

    def changed(self, vector: Tensor | None, update: Update, round_: Round) -> Tensor:
        """Add the difference to the estimate that it was taken from; without one, it is the update."""
        reported, dtype = Estimate.told_by(update.message), round_.layout.working_dtype
        if reported is not None and reported.digest != _name(vector).digest:
            # A late reply can be the difference from an estimate that is gone: by itself it says nothing of the update.
            return torch.zeros(round_.layout.dim, dtype=dtype) if vector is None else vector
        whole = reported is None or reported.anew
        return moved(None if whole else vector, update.payloads, round_.spans, dtype)


def _name(vector: Tensor | None) -> Estimate:
    return Estimate.of(None if vector is None else [vector])

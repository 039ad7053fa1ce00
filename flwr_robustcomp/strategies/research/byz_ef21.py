"""Byz-EF21 and FedNL, in which the server learns each node's gradient and Hessian from compressed differences."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, ClassVar

import torch
from flwr.app import Message, RecordDict
from torch import Tensor

from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.defence.default import VectorKind
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.sums import as_dense
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import require
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.strategies.research.node_vectors import NodeVectors, as_sent
from flwr_robustcomp.strategies.robust_compressed import RobustCompressed
from flwr_robustcomp.wire.ef21 import ESTIMATE, Estimate, mended, moved
from flwr_robustcomp.wire.flower import LOG, addressed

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


HESSIAN = "hessian"
"""Name of the model's last array, which carries the Hessian: shape (d, d), for d coordinates in all other arrays."""


class FedNL(ByzEF21):
    """Federated Newton method: Byz-EF21 estimates the gradient g and Hessian H; the step is gamma [H + l I]^-1 g.

    Parameters
    ----------
    curvature : float
        Positive floor of the shifted Hessian's eigenvalues.
    shift : float
        c >= 0: eigenvalues are shifted by l, which is c times the median norm of the Hessians' changes.
    **options
        Those of `ByzEF21` but ``step``, ``root`` and ``memory``. ``filters`` and ``trim`` apply to gradients, and then once
        more to Hessians.

    Raises
    ------
    ConfigurationError
        For a value out of range, or if ``step``, ``root`` or ``memory`` is given.

    Notes
    -----
    *The model* needs an extra last array, ``hessian``: zeros of shape (d, d). Nodes reply with updates (``reply="update"``)
    that hold their Hessian there. It stays zero on the server, and costs nothing with a `Downlink`. Without that array this is
    `ByzEF21`.

    *Compressors.* To send gradients exactly, use `LowRank` or ``ByName("hessian", matching=TopK(ratio=0.1),
    others=Identity())``.

    *The shift* shortens steps while the Hessian estimates still change much. Without it, directions that no node has sent yet
    count as flat, and the first steps are far too long. H is the mean after this round's replies; the authors' code uses the
    mean before them.

    *Guarantee.* With honest nodes, any delta > 0 and a start near the minimum, the distance to it at least halves in each
    round, and converges superlinearly (`theory.LearntHessians`). Neither rate depends on the condition number. With Byzantine
    nodes, only the filters' guarantees for the two means hold.

    *Cost.* (d + 1) d numbers per node on the server, and one d x d eigendecomposition per round.

    Examples
    --------
    >>> from flwr_robustcomp import LowRank
    >>> from flwr_robustcomp.strategies import FedNL
    >>> FedNL(compressor=LowRank(1), granularity="array", trim=0.2, curvature=0.03).shift
    0.5
    """

    _vector_kind: VectorKind = "flat vectors"  # the defence runs twice in a round: on a flat gradient, and on a flat Hessian

    def __init__(self, *, curvature: float = 1e-3, shift: float = 0.5, **options: Any) -> None:
        require(0 < curvature < math.inf, "curvature", curvature, "positive and finite")
        require(0 <= shift < math.inf, "shift", shift, "at least 0 and finite")
        for name in ("step", "root", "memory"):
            require(not options.get(name), name, options.get(name), "left out: filters see gradients and Hessians")
        super().__init__(**options)
        self.curvature = curvature
        self.shift = shift

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> FedNL: eigenvalues from %g, shift %g", self.curvature, self.shift)
        super().summary()

    def shown(self, round_: Round, vectors: Mapping[int, Tensor]) -> Round:
        """Return the round with each node's update replaced by its gradient estimate, leaving out its Hessian estimate."""
        d = _coordinates(round_.layout)
        return super().shown(round_, vectors) if d is None else _part(round_, vectors, 0, d)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Aggregate the gradients, then the Hessians, and solve for the Newton step."""
        outcome = super().aggregate(round_, state)
        d = _coordinates(round_.layout)
        if d is None:
            return outcome
        before, after = self.vectors_in(state), self.vectors_in(outcome.state)
        now = {node: after[node] for node in round_.nodes}
        changes = [
            vector_norm(vector[d:] - before[node][d:] if node in before else vector[d:], 2) for node, vector in now.items()
        ]
        # Thresholds on the changes themselves would always drop the nodes whose Hessians changed most.
        learnt = as_dense(RobustCompressed.aggregate(self, _part(round_, now, d, round_.layout.dim), {}).step)
        direction = self._solved(learnt.reshape(d, d), as_dense(outcome.step), changes)
        return replace(outcome, step=torch.cat([direction, torch.zeros_like(learnt)]))

    def _solved(self, hessian: Tensor, gradient: Tensor, changes: list[float]) -> Tensor:
        """Return the Newton direction [H + l I]^-1 g, where l = ``shift`` * median(``changes``).

        ``changes`` holds, for each node, the norm of this round's change in its Hessian estimate.
        """
        symmetric = (hessian + hessian.T).double() / 2
        if not bool(torch.isfinite(symmetric).all()):
            raise SkippedRound("the mean Hessian overflows")
        values, axes = torch.linalg.eigh(symmetric)
        values = (values + self.shift * statistics.median(changes)).clamp(min=self.curvature)
        direction: Tensor = axes @ ((axes.T @ gradient.double()) / values)
        return direction.to(gradient.dtype)


def _coordinates(layout: Layout) -> int | None:
    """Return the number of model coordinates outside the Hessian array; None if the model has no such array."""
    last = layout.compressed[-1]
    return last.start if last.name == HESSIAN and tuple(last.shape) == (last.start, last.start) else None


def _part(round_: Round, vectors: Mapping[int, Tensor], start: int, stop: int) -> Round:
    """Return a copy of the round in which node i's update is ``vectors[i][start:stop]``, treated as a one-array model."""
    dtype = round_.layout.working_dtype
    layout = Layout.of({"part": torch.zeros((), dtype=dtype, device="cpu").expand(stop - start)}, uncompressed=())
    span = Span(None, (stop - start,), layout.dtype_name, 0, stop - start, Identity())
    return as_sent(replace(round_, layout=layout, spans=[span]), {node: vector[start:stop] for node, vector in vectors.items()})

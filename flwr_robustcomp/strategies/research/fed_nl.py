"""FedNL (Safaryan et al. 2022): Newton steps with Hessians that the server learns from compressed differences."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.defence.default import VectorKind
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.core.next_model import as_dense
from flwr_robustcomp.strategies.core.round import Outcome, Round, SkippedRound
from flwr_robustcomp.strategies.research.byz_ef21 import ByzEF21
from flwr_robustcomp.strategies.research.node_vectors import as_sent
from flwr_robustcomp.strategies.robust_compressed import RobustCompressed
from flwr_robustcomp.wire.flower import LOG

__all__ = ["HESSIAN", "FedNL"]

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

"""Hessians that the server learns from compressed differences, and its Newton step: FedNL (Safaryan et al. 2022)."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from flwr_robustcomp.compressors import Identity, vector_norm
from flwr_robustcomp.errors import require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.packing.spans import Span
from flwr_robustcomp.strategies.core.next_model import PackedSum
from flwr_robustcomp.strategies.core.round import Outcome, Round, SkippedRound
from flwr_robustcomp.strategies.research.byz_ef21 import ByzEF21
from flwr_robustcomp.strategies.research.node_vectors import as_sent
from flwr_robustcomp.strategies.robust_compressed import RobustCompressed

__all__ = ["HESSIAN", "FedNL"]

HESSIAN = "hessian"
"""Name of the model's last array, shape (d, d), where d is the number of all other coordinates."""


class FedNL(ByzEF21):
    """Byz-EF21 on gradients and Hessians together: w_{t+1} = w_t - gamma [H + l I]^-1 g, with eigenvalues of at least lambda.

    Parameters
    ----------
    curvature : float
        lambda > 0, a lower bound on the Hessian's eigenvalues.
    shift : float
        c >= 0: eigenvalues are shifted by l, which is c times the median norm of the Hessians' changes.
    **options
        Those of `ByzEF21` but ``step``, ``root`` and ``memory``. ``filters`` and ``trim`` apply to gradients, and then once
        more to Hessians.

    Raises
    ------
    ConfigurationError
        For a value out of range, or one of the three options.

    Notes
    -----
    *The model* has one array more, the last: ``hessian``, zeros of shape (d, d). Nodes reply with updates, in which it has
    their Hessian (``reply="update"``). It stays zero at the server, and with a `Downlink` zeros cost nothing. A model without
    that array is trained as by `ByzEF21`.

    *Compressors.* `ByName` lets gradients travel exactly: ``ByName("hessian", matching=TopK(ratio=0.1), others=Identity())``.
    `LowRank` does so by itself.

    *The shift* makes steps short while the Hessians are hardly known, for then they change much. Without it, directions that
    no node has sent yet count as flat, and the first steps are far too long.

    *H* is the mean after this round's replies. In the authors' code it is the mean before them, one round older.

    *Guarantee.* With honest nodes, any delta > 0, and a start near enough to the minimum, the distance to it at least halves
    in each round, and ever faster (`theory.LearntHessians`). Neither rate depends on the condition number. With Byzantine
    nodes nothing is proved of the steps, but filters promise for both means what they promise for updates.

    *Cost.* (d + 1) d numbers for each node at the server, and eigenvectors of a d x d matrix in each round.

    Examples
    --------
    >>> from flwr_robustcomp import LowRank
    >>> from flwr_robustcomp.strategies import FedNL
    >>> FedNL(compressor=LowRank(1), granularity="array", trim=0.2, curvature=0.03).shift
    0.5
    """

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
        """Return the round in which nodes have sent their gradients alone."""
        d = _coordinates(round_.layout)
        return super().shown(round_, vectors) if d is None else _part(round_, vectors, 0, d)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Aggregate the gradients, then the Hessians; solve."""
        outcome = super().aggregate(round_, state)
        d = _coordinates(round_.layout)
        if d is None:
            return outcome
        before, after = self.vectors_in(state), self.vectors_in(outcome.state)
        now = {node: after[node] for node in round_.nodes}
        changes = [
            vector_norm(vector[d:] - before[node][d:] if node in before else vector[d:], 2) for node, vector in now.items()
        ]
        # Thresholds on the changes themselves would always drop the nodes that have most to tell.
        learnt = _dense(RobustCompressed.aggregate(self, _part(round_, now, d, round_.layout.dim), {}).step)
        direction = self._solved(learnt.reshape(d, d), _dense(outcome.step), changes)
        return replace(outcome, step=torch.cat([direction, torch.zeros_like(learnt)]))

    def _solved(self, hessian: Tensor, gradient: Tensor, changes: list[float]) -> Tensor:
        """Return [H + l I]^-1 g, in double precision inside."""
        symmetric = (hessian + hessian.T).double() / 2
        if not bool(torch.isfinite(symmetric).all()):
            raise SkippedRound("the mean Hessian overflows")
        values, axes = torch.linalg.eigh(symmetric)
        values = (values + self.shift * statistics.median(changes)).clamp(min=self.curvature)
        direction: Tensor = axes @ ((axes.T @ gradient.double()) / values)
        return direction.to(gradient.dtype)


def _coordinates(layout: Layout) -> int | None:
    """Return d; None for a model without a Hessian."""
    last = layout.compressed[-1]
    return last.start if last.name == HESSIAN and tuple(last.shape) == (last.start, last.start) else None


def _part(round_: Round, vectors: Mapping[int, Tensor], start: int, stop: int) -> Round:
    """Return the round in which each node has sent these coordinates of its vector, as a model of one array."""
    dtype = round_.layout.working_dtype
    layout = Layout.of({"part": torch.zeros((), dtype=dtype).expand(stop - start)}, uncompressed=())
    span = Span(None, (stop - start,), dtype, 0, stop - start, Identity())
    return as_sent(replace(round_, layout=layout, spans=[span]), {node: vector[start:stop] for node, vector in vectors.items()})


def _dense(step: Tensor | PackedSum) -> Tensor:
    return step.dense() if isinstance(step, PackedSum) else step

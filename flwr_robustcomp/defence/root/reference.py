"""The root's update and loss as the reference of a filter, as in FLTrust and Zeno."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.defence.root.training import Functions, loss_of, statistics, trained_update
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Root
from flwr_robustcomp.strategies.core.next_model import is_finite_model
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["RootReference", "asked"]

_HALVINGS = 4
"""A step that raises the server's (noisy) loss on clean data is halved at most this many times, and then applied anyway."""


def asked(root: Functions, round_: Round, filters: Sequence[Filter], longest: float) -> RootReference:
    """Train on the server's clean data if the ``filters`` need it; return the validated update and buffers.

    ``longest`` is the largest allowed norm of that update. Raises `ConfigurationError` if training or the loss fails.
    """
    wanted = {name for stage in filters for name in stage.looks_at}
    trusted = any(stage.trusts_root for stage in filters)
    x = None
    buffers = None
    sets_buffers = trusted and bool(round_.layout.uncompressed or statistics(root, round_))
    if "root" in wanted or sets_buffers:
        x, trained = trained_update(root, round_, wire.to_arrays(round_.model))
        names = statistics(root, round_).union(slot.name for slot in round_.layout.uncompressed)
        buffers = {name: trained[name].to(round_.model[name].dtype) for name in names}
    if "root" not in wanted:
        x = None  # trained for the uncompressed buffers alone
    if x is not None:
        norm = vector_norm(x, 2)
        require(0 < norm <= longest, "norm of the root's update", norm, f"above 0 and at most {longest:.2g}")
    if "losses" in wanted:
        base_loss = loss_of(root, round_, round_.model)
        require(math.isfinite(base_loss), "loss of the root at the model", base_loss, "finite")
    return RootReference(root, round_, x, buffers if trusted else None)


@dataclass(frozen=True)
class RootReference:
    """One round's result of training on the server's clean data: a reference update, and the uncompressed arrays."""

    root: Functions
    round_: Round  # with the updates that filters see
    x: Tensor | None  # the root's update, shape (d,), where a filter asks for it
    buffers: Mapping[str, Tensor] | None  # its values of the uncompressed buffers, where a filter trusts it

    def beside(self, other: Beside) -> Beside:
        """Return a copy of the filters' extra inputs ``other``, with the server's own update and loss function added."""
        x = self.x
        root_view = None if x is None else (lambda: Root(vector_norm(x, 2), self.round_.dot(x)))
        return replace(other, root=root_view, losses=None if self.root.loss is None else self._losses)

    def joined(self, aggregate: Tensor) -> Tensor:
        """Mix the server's own update into the aggregate, shape (d,). Halve the result up to 4 times if it raises the loss."""
        if self.x is None:
            return aggregate
        share = self.root.share
        joined = aggregate.mul(1 - share).add_(self.x.to(aggregate.dtype), alpha=share)
        if self.root.loss is None:
            return joined
        before = loss_of(self.root, self.round_, self.round_.model)
        if not math.isfinite(before):
            return joined
        for _ in range(_HALVINGS):
            if self._loss_at(joined) <= before:
                break
            joined = joined.div_(2)
        return joined

    def _losses(self, mixing: Matrix) -> Matrix:
        """Return the loss on the server's data after each of k trial steps. ``mixing``, shape (k, m), weights the updates."""
        return np.array([self._loss_of_mixture(row) for row in mixing])

    def _loss_of_mixture(self, weights: Matrix) -> float:
        with np.errstate(over="ignore", invalid="ignore"):  # overflow gives an infinite loss
            return self._loss_at(self.round_.sum(weights.tolist()))

    def _loss_at(self, step: Tensor) -> float:
        """Return the loss on the server's data after subtracting ``step``, shape (d,), from the model; inf on failure."""
        round_ = self.round_
        flat = round_.layout.flatten(round_.model).sub_(step)
        model = {**round_.model, **round_.layout.split(flat)}
        if not is_finite_model(model, round_.model):
            return math.inf
        try:
            return loss_of(self.root, round_, model)
        except ConfigurationError:  # at w it did not fail: it is the update's fault
            return math.inf

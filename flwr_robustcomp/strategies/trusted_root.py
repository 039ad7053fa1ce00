"""`TrustedRoot`: a reference update that the server computes on a small clean dataset, as in FLTrust and Zeno."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors import vector_norm
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.filters import FILTERS, Beside, Filter, Matrix, Root
from flwr_robustcomp.packing.buffers import statistics_of
from flwr_robustcomp.strategies.core.next_model import is_finite_model
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["AskedRoot", "RootFunction", "TrustedRoot", "checked_root"]

RootFunction = Callable[[int, ArrayRecord], ArrayRecord | Mapping[str, Any]]
"""(server round, model) -> the model after training, as an ArrayRecord or a ``state_dict`` of tensors or NumPy arrays."""


_HALVINGS = 4
"""A step that raises the server's (noisy) loss on clean data is halved at most this many times, and then applied anyway."""


@dataclass(frozen=True)
class TrustedRoot:
    """Server-side training on a small clean dataset, which gives `RobustCompressed` a trusted reference update.

    Passing a plain function as ``root`` is the same as passing ``TrustedRoot(function)``.

    Parameters
    ----------
    train : callable
        ``train(server_round, arrays)`` trains the model on the clean dataset, as clients do. It returns all of the model's
        arrays, as an ArrayRecord or a mapping of names to arrays.
    loss : callable, optional
        ``loss(server_round, arrays)`` returns the model's loss on that dataset. Filters such as `Zeno` need it.
    reply : {"weights", "update"}
        Whether ``train`` returns new weights, or the update that the server subtracts (a gradient, say).
    share : float
        lambda in [0, 1): the weight of the root's update in the aggregate, if a filter uses that update.

    Raises
    ------
    ConfigurationError
        If ``train`` or ``loss`` is not callable, or a value is out of range.

    Notes
    -----
    The callables take the arguments of Flower's ``evaluate_fn``. The root's update is x_0 = w_t - w, with the clients' sign.
    The round is skipped, with the reason, if ``train`` raises or gives wrong arrays or shapes, NaN or a zero update, or if
    ``loss`` fails on the current model. If ``loss`` fails only after a client's update is applied, that update's loss is
    infinite.

    *Mixing.* The aggregate is (1 - lambda) g + lambda x_0, where g is the filters' output. `FLTrust` gives ||g|| <= ||x_0|| and
    <g, x_0> > 0. So before any halving, the aggregate's norm is at most ||x_0|| and its inner product with x_0 is at least
    lambda ||x_0||^2, whatever the clients send. Cao et al. 2021 use lambda = 0. Byzantine clients that copy one honest node can
    then dominate the mean, and data held only by nodes with zero trust is never learnt.

    *Backtracking.* Each step has about the norm of x_0, so a bad round of root training harms the model. With a ``loss``, the
    step is halved while it raises that loss, at most four times. The test uses only the step itself, so clients cannot shrink
    the step below a sixteenth in this way.

    Examples
    --------
    >>> from flwr_robustcomp import Drive, RobustCompressed, TrustedRoot
    >>> def train(server_round, arrays):
    ...     return {name: 0.9 * array.numpy() for name, array in arrays.items()}
    >>> RobustCompressed(compressor=Drive(), root=train).root == TrustedRoot(train)
    True
    """

    train: RootFunction
    loss: Callable[[int, ArrayRecord], float] | None = None
    reply: Literal["weights", "update"] = "weights"
    share: float = 0.25

    def __post_init__(self) -> None:
        require(callable(self.train), "root", self.train, "callable, as train(server_round, arrays)")
        require(
            self.loss is None or callable(self.loss), "loss of the root", self.loss, "callable, as loss(server_round, arrays)"
        )
        require(self.reply in ("weights", "update"), "reply of the root", self.reply, "one of weights, update")
        require(is_number(self.share) and 0 <= self.share < 1, "share of the root", self.share, "in [0, 1)")

    @classmethod
    def of(cls, root: RootFunction | TrustedRoot | None) -> TrustedRoot | None:
        """Wrap a plain function in a `TrustedRoot`; return a `TrustedRoot` or None unchanged."""
        return root if root is None or isinstance(root, cls) else cls(root)  # type: ignore[arg-type]

    @property
    def shows(self) -> tuple[str, ...]:
        """The names of the inputs that filters can request: "root" (the server's own update) and, with a loss, "losses"."""
        return ("root",) if self.loss is None else ("root", "losses")

    def asked(self, round_: Round, filters: Sequence[Filter], longest: float) -> AskedRoot:
        """Train on the server's clean data if the ``filters`` need it; return the validated update and buffers.

        ``longest`` is the largest allowed norm of that update. Raises `ConfigurationError` if training or the loss fails.
        """
        wanted = {name for stage in filters for name in stage.looks_at}
        trusted = any(stage.trusts_root for stage in filters)
        x = buffers = None
        if "root" in wanted or (trusted and (round_.layout.uncompressed or self._statistics(round_))):
            x, buffers = self._update(round_)
        if "root" not in wanted:
            x = None  # trained for the uncompressed buffers alone
        if x is not None:
            norm = vector_norm(x, 2)
            require(0 < norm <= longest, "norm of the root's update", norm, f"above 0 and at most {longest:.2g}")
        if "losses" in wanted:
            base_loss = self._loss(round_, round_.model)
            require(math.isfinite(base_loss), "loss of the root at the model", base_loss, "finite")
        return AskedRoot(self, round_, x, buffers if trusted else None)

    def _statistics(self, round_: Round) -> set[str]:
        """Return the names of the model's running means and variances that are detected automatically and sent losslessly."""
        return statistics_of(round_.model) if self.reply == "weights" and round_.packing.uncompressed else set()

    def _update(self, round_: Round) -> tuple[Tensor, dict[str, Tensor]]:
        """Train on the server's clean data; return the update, shape (d,), and the arrays that are not compressed."""
        layout = round_.layout
        try:
            trained = self.train(round_.number, wire.to_arrays(round_.model))
            root_arrays = _tensors(trained)
        except ConfigurationError:
            raise
        except Exception as error:  # the user's function may raise anything, and a round is to be skipped, not the run ended
            raise ConfigurationError(f"the root raised {_told(error)}") from error
        if root_arrays.keys() != layout.names:
            raise ConfigurationError(
                f"the root must return the model's arrays {sorted(layout.order)}, got {sorted(root_arrays)}"
            )
        for slot in (*layout.compressed, *layout.uncompressed):
            shape, dtype = root_arrays[slot.name].shape, root_arrays[slot.name].dtype
            require(shape == slot.shape, f"shape of the root's {slot.name!r}", tuple(shape), f"{tuple(slot.shape)}")
            require(not dtype.is_complex, f"dtype of the root's {slot.name!r}", dtype, f"{slot.dtype}")
        require(is_finite_model(root_arrays, round_.model), "arrays of the root", "NaN or inf", "finite")
        buffers = self._statistics(round_).union(slot.name for slot in layout.uncompressed)
        x = layout.flatten(root_arrays | {name: round_.model[name] for name in buffers})
        if self.reply == "weights":
            x = layout.flatten(round_.model).sub_(x).nan_to_num_(0.0, math.inf, -math.inf)  # inf - inf of a constant mask
        return x, {name: root_arrays[name].to(round_.model[name].dtype) for name in buffers}

    def _loss(self, round_: Round, model: Mapping[str, Tensor]) -> float:
        if self.loss is None:  # the strategy has checked this against `shows`
            raise ConfigurationError("loss of the root must be given where a filter asks for losses, got None")
        try:
            return float(self.loss(round_.number, wire.to_arrays(model)))
        except Exception as error:  # as in `_update`
            raise ConfigurationError(f"the loss of the root raised {_told(error)}") from error


def checked_root(root: RootFunction | TrustedRoot | None, filters: Sequence[Filter]) -> TrustedRoot | None:
    """Return ``root`` as a `TrustedRoot` or None; raise `ConfigurationError` if it is not callable or no filter uses it."""
    trusted = TrustedRoot.of(root)
    looked = any(name in ("root", "losses") for stage in filters for name in stage.looks_at)
    if trusted is not None and not looked:
        looking = " and ".join(name for name, stage in FILTERS.items() if stage.trusts_root)
        require(False, "root", root, f"left out where no filter looks at it, as {looking} do")
    return trusted


@dataclass(frozen=True)
class AskedRoot:
    """One round's result of training on the server's clean data: a reference update, and the uncompressed arrays."""

    root: TrustedRoot
    round_: Round  # with the updates that filters see
    x: Tensor | None  # the root's update, shape (d,), where a filter asks for it
    aside: Mapping[str, Tensor] | None  # its values of the uncompressed buffers, where a filter trusts it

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
        before = self.root._loss(self.round_, self.round_.model)
        for _ in range(_HALVINGS if math.isfinite(before) else 0):
            if self._loss_at(joined) <= before:
                break
            joined = joined.div_(2)
        return joined

    def _losses(self, mixing: Matrix) -> Matrix:
        """Return the loss on the server's data after each of k trial steps. ``mixing``, shape (k, m), weights the updates."""
        return np.array([self._loss_less(row) for row in mixing])

    def _loss_less(self, weights: Matrix) -> float:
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
            return self.root._loss(round_, model)
        except ConfigurationError:  # at w it did not fail: it is the update's fault
            return math.inf


def _tensors(returned: object) -> dict[str, Tensor]:
    """Convert the result of the user's server-side training function to CPU tensors by name."""
    if isinstance(returned, ArrayRecord):
        try:
            return wire.from_arrays(returned)
        except WireError as error:
            raise ConfigurationError(f"the root must return readable arrays: {error}") from error
    if not isinstance(returned, Mapping):
        raise ConfigurationError(f"the root must return an ArrayRecord or a mapping of arrays, got {type(returned).__name__}")
    return {str(name): torch.as_tensor(value).detach().cpu() for name, value in returned.items()}


def _told(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())[:300]

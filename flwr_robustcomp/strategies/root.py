"""`TrustedRoot`, the server's own training on a small clean dataset, and the calls of its functions."""

from __future__ import annotations

import math
import traceback
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, Protocol, TypeVar

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors.packing.layout import to_floats
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.defence.filter_chain import root_filters
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.defence.sums import is_finite_model
from flwr_robustcomp.defence.survivors import RootUpdate
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.filters import Beside, Filter, Matrix, Root
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.randomness import isolated_globals
from flwr_robustcomp.strategies.post_processing import PostProcessor

T = TypeVar("T")

_LONGEST_MESSAGE = 300
"""The log shows so many characters of an exception from the user's function."""


class Functions(Protocol):
    """The fields of a `TrustedRoot`."""

    @property
    def train(self) -> Callable[[int, ArrayRecord], object]:
        """The training on the clean examples."""

    @property
    def loss(self) -> Callable[[int, ArrayRecord], float] | None:
        """The loss on them."""

    @property
    def reply(self) -> str:
        """Whether ``train`` returns "weights" or an "update"."""

    @property
    def share(self) -> float:
        """The weight of that update in FLTrust's aggregate."""


def statistics(root: Functions, round_: Round) -> frozenset[str]:
    """Return the names of the model's running means and variances that are detected automatically and sent losslessly."""
    return Roles(round_.model).statistics if root.reply == "weights" and round_.packing.uncompressed else frozenset()


def trained_update(root: Functions, round_: Round, arrays: ArrayRecord) -> tuple[Tensor, dict[str, Tensor]]:
    """Train from the round's model, given as ``arrays``; return the update, shape (d,), and what the function returned.

    Below one bit the update is folded like a node's, so that their norms and directions can be compared.
    """
    layout = round_.layout
    try:
        trained = _call(root.train, round_, arrays)
        if isinstance(trained, list) and len(trained) == len(layout.order):
            trained = dict(zip(layout.order, trained, strict=True))
        root_arrays = _tensors(trained, layout.app_dtypes)
    except ConfigurationError:
        raise
    except Exception as error:  # the user's function may raise anything, and that must not end the run
        frame = traceback.extract_tb(error.__traceback__, limit=2)[-1]
        place = f"{Path(frame.filename).name}:{frame.lineno}"
        raise ConfigurationError(
            f"the root raised {_one_line(error)} (called as train(server_round, arrays)) at {place}"
        ) from error
    shapes = {slot.name: slot.shape for slot in (*layout.compressed, *layout.uncompressed)}
    if difference := array_differences(shapes, {name: array.shape for name, array in root_arrays.items()}):
        raise ConfigurationError(f"the root must return the model's arrays, but its reply {difference}")
    for slot in (*layout.compressed, *layout.uncompressed):
        dtype = root_arrays[slot.name].dtype
        require(not dtype.is_complex, f"dtype of the root's {slot.name!r}", dtype, f"{slot.dtype}")
    require(is_finite_model(root_arrays, round_.model), "arrays of the root", "NaN or inf", "finite")
    buffers = statistics(root, round_).union(slot.name for slot in layout.uncompressed)
    x = layout.flatten(root_arrays | {name: round_.model[name] for name in buffers})
    if root.reply == "weights":
        for slot in layout.compressed:  # in place: a second vector would cost a model of memory
            part = x[slot.start : slot.stop]
            torch.sub(round_.model[slot.name].reshape(-1).to(x.dtype), part, out=part)
        x.nan_to_num_(0.0, math.inf, -math.inf)  # inf - inf of a constant mask
    return torch.from_numpy(round_.folding.sketch(x.numpy())), root_arrays


def loss_of(root: Functions, round_: Round, model: Mapping[str, Tensor]) -> float:
    """Return a model's loss on the server's clean data."""
    if root.loss is None:  # the strategy has checked this against `shows`
        raise ConfigurationError("loss of the root must be given where a filter asks for losses, got None")
    try:
        return float(_call(root.loss, round_, wire.to_arrays(model)))
    except Exception as error:  # as in `trained_update`
        raise ConfigurationError(f"the loss of the root raised {_one_line(error)}") from error


def _call(function: Callable[[int, ArrayRecord], T], round_: Round, arrays: ArrayRecord) -> T:
    """Call a function of the root on a model in the app's dtypes, with random numbers of its own.

    They also depend on the model, because an app that calls ``start`` in a loop repeats the round numbers.
    """
    checksums = [zlib.crc32(wire.npy.read_floats(array).values.tobytes()) for array in arrays.values()]
    with isolated_globals(f"root {round_.number} {checksums}"):
        return function(round_.number, wire.for_app(arrays, round_.layout.app_dtypes))


def _tensors(returned: object, converted: Collection[str]) -> dict[str, Tensor]:
    """Convert the result of the user's server-side training function to CPU tensors by name; the ``converted`` to floats."""
    if isinstance(returned, ArrayRecord):
        try:
            returned = {
                name: wire.npy.read_any(array).values if name in converted else wire.read_dense(array)
                for name, array in returned.items()
            }
        except WireError as error:
            raise ConfigurationError(f"the root must return readable arrays: {error}") from error
    if not isinstance(returned, Mapping):
        raise ConfigurationError(
            f"the root must return an ArrayRecord or a mapping or list of all arrays, got {type(returned).__name__}"
        )
    return {str(name): _tensor(value, convert=str(name) in converted) for name, value in returned.items()}


def _tensor(value: Any, *, convert: bool) -> Tensor:
    if not convert:
        return torch.as_tensor(value, device="cpu").detach()
    values = value.numpy(force=True) if isinstance(value, Tensor) else np.asarray(value)
    return torch.from_numpy(to_floats(values).copy())


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())[:_LONGEST_MESSAGE]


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


RootFunction = Callable[[int, ArrayRecord], ArrayRecord | Mapping[str, Any] | list[Any]]
"""(server round, model) -> the model after training, as an ArrayRecord, or a dict or list of tensors or NumPy arrays."""


@dataclass(frozen=True)
class TrustedRoot:
    """Server-side training on a small clean dataset, by which `RobustCompressed` judges the nodes.

    Passing a plain function as ``root`` is the same as passing ``TrustedRoot(function)``.

    Parameters
    ----------
    train : callable
        ``train(server_round, arrays)`` trains the model on the clean dataset, as clients do. It returns all of the model's
        arrays, as an ArrayRecord, a mapping of names to arrays, or a list in their order.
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
    ``train`` fails if it raises or gives wrong arrays or shapes, NaN or a zero update. The default, "root-witness", then
    goes on without it. It uses neither ``loss`` nor ``share``; the rest of these notes is about the filters that do.

    They skip the round, with the reason, if ``train`` fails, or ``loss`` fails on the current model. If ``loss`` fails only
    after a client's update is applied, that update's loss is infinite.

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
        shown = self.train if isinstance(self.train, int | str) else type(self.train).__name__  # examples stay out of the log
        require(callable(self.train), "root", shown, "callable, as train(server_round, arrays)")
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

    @property
    def has_filter_options(self) -> bool:
        """Whether the ``loss`` or the ``share`` is set. Only filters use them."""
        return self != TrustedRoot(self.train, reply=self.reply)

    def asked(self, round_: Round, filters: Sequence[Filter], longest: float) -> RootReference:
        """Train on the clean dataset if the ``filters`` need it; raise `ConfigurationError` if that fails."""
        return asked(self, round_, filters, longest)

    def update_from(self, round_: Round, model: Mapping[str, Tensor]) -> RootUpdate:
        """Train from a model, and return the update and the result; raise `ConfigurationError` if that fails."""
        return self._update(round_, wire.to_arrays(model))

    def update_after(self, round_: Round, stepped: Iterable[tuple[str, Tensor]], trim: int) -> RootUpdate | None:
        """Do the same from the model that a server would make of the ``stepped`` arrays; None if that is not finite."""
        buffers = {slot.name: round_.model[slot.name] for slot in round_.layout.uncompressed}
        candidate = PostProcessor(round_, round_.model, trim)(stepped, buffers)
        return None if candidate is None else self._update(round_, candidate.arrays)

    def _update(self, round_: Round, arrays: ArrayRecord) -> RootUpdate:
        return trained_update(self, replace(round_, model=wire.shared_tensors(arrays)), arrays)


def checked_root(
    root: RootFunction | TrustedRoot | None, filters: Sequence[Filter], stage: str | None = None
) -> TrustedRoot | None:
    """Return ``root`` as a `TrustedRoot` or None; raise `ConfigurationError` unless a filter or the named ``stage`` uses it."""
    trusted = TrustedRoot.of(root)
    looking = root_filters(filters)
    allowed = "left out where no filter looks at it, as root-witness, fl-trust and zeno do"
    require(trusted is None or bool(stage or looking), "root", root, allowed)
    if stage:
        require(trusted is not None, "root", root, f"a function that trains on clean examples, for {stage}")
        require(not looking, "filters", looking, f"left out beside {stage}, which judges by the root itself")
    return trusted

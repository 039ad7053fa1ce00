"""`TrustedRoot`: the server's own training on a small clean dataset."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.defence.context import RootUpdate
from flwr_robustcomp.defence.filter_chain import root_filters
from flwr_robustcomp.defence.root.reference import RootReference, asked
from flwr_robustcomp.defence.root.training import trained_update
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters import Filter
from flwr_robustcomp.strategies.core.post_processing import PostProcessor
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["RootFunction", "TrustedRoot", "checked_root"]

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

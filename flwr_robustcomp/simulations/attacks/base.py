"""The interface of colluding attacks, in which one omniscient adversary crafts all Byzantine updates."""

from __future__ import annotations

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple, Protocol, Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from flwr_robustcomp._internal.logits import logits_of
from flwr_robustcomp.compressors.ops.norms import in_units, vector_norm
from flwr_robustcomp.construction import ANY_CLASS, constructing
from flwr_robustcomp.errors import ConfigurationError, require

__all__ = ["AttackerData", "Collusion", "Model", "Oracle", "Seen", "Tried", "crafted", "oracle_of"]

Model = dict[str, Tensor]
"""A model's arrays by name, as in a state dict."""

_SPREAD = 6.0
"""The standard deviation of an example's logits in the attackers' smooth error rate. From 4 to 8 the harm is about the same."""

_COLUMNS = 1 << 13
"""So many coordinates of the honest updates are worked on at a time, so that the temporaries stay in the cache."""

_SQUARABLE = (1e-10, 1e10)
"""If the largest deviation is in this range, no square has overflowed, and none that matters has underflowed."""


@dataclass(frozen=True)
class AttackerData:
    """The attackers' examples, as functions of a model's state dict.

    Attributes
    ----------
    loss : callable
        Returns the number that `Search` tries to raise.
    gradient : callable, optional
        Returns the gradient of the loss by array name; an array that is left out has none. `Search` can do without it.
        `BoxedBackdoor` needs it, on examples that carry the trigger.
    """

    loss: Callable[[Model], float]
    gradient: Callable[[Model], Mapping[str, Tensor]] | None = None

    @classmethod
    def of_classifier(cls, module: nn.Module, inputs: Any, labels: Tensor, *, backdoor: bool = False) -> Self:
        """Return the data of attackers who hold these examples. ``module`` maps ``inputs`` to logits, and is left as it is.

        The loss is a smooth error rate: the probability of a wrong class, with the logits scaled to a fixed spread. A search by
        cross-entropy, or without that scaling, spends its effort on the model's confidence, and costs far less accuracy.
        For a ``backdoor``, whose examples must already be marked, the loss is the cross-entropy.
        """
        with constructing(ANY_CLASS):
            network = copy.deepcopy(module).eval()

        def loss(model: Model) -> Tensor:
            unknown = network.load_state_dict(model, strict=False).unexpected_keys  # a model may lack frozen and tied arrays
            require(not unknown, "the model's arrays", unknown[:3], "those of the attackers' module")
            logits = logits_of(network(inputs))
            by_class = logits.dim() > 1 and logits.shape[-1] > 1
            require(by_class, "the shape of the logits", tuple(logits.shape), "(..., classes), with at least two classes")
            logits = logits.flatten(0, -2)
            if backdoor:
                return functional.cross_entropy(logits, labels.flatten())
            logits = logits * (_SPREAD / logits.std(dim=1).mean().clamp_min(1e-12))
            return 1 - functional.cross_entropy(logits, labels.flatten(), reduction="none").neg().exp().mean()

        def gradient(model: Model) -> Model:
            network.zero_grad()
            loss(model).backward()  # type: ignore[no-untyped-call]
            return {name: array.grad.cpu() for name, array in network.named_parameters() if array.grad is not None}

        return cls(torch.no_grad()(lambda model: float(loss(model))), gradient)


class Tried(NamedTuple):
    """Byzantine updates, the model that the server would make of them, and the attackers' loss there."""

    updates: Tensor
    model: Model
    loss: float


class Oracle(Protocol):
    """What attackers who hold data, and a copy of the server, can find out in a round."""

    round_: int

    def after(self, updates: Tensor) -> Tried | None:
        """Try Byzantine updates, shape (d,) or (b, d), on a copy of the server; None if they cannot be sent."""

    def moved(self, update: Tensor) -> Model:
        """Return the round's model after a plain step along one update, shape (d,)."""

    def gradient(self, model: Model) -> Tensor | None:
        """Return the gradient of the attackers' loss, shape (d,); None if they have none."""


@dataclass(frozen=True)
class Seen:
    """The adversary's view of one round: the input of a colluding attack.

    Attributes
    ----------
    honest : Tensor, shape (h, d), float32 or float64, h >= 1
        The honest updates after compression and decompression: Q(x_i), not x_i.
    nodes : tuple of int, h of them
        The ids of the honest nodes, which are stable across rounds.
    norms : tuple of float, h of them
        The norms by which the server ranks the honest updates for trimming.
    byzantine : int
        The number b >= 1 of Byzantine replies.
    norm : callable
        Maps a vector, shape (d,), to the norm that the server would rank it by; the largest of b draws if that is random.
    trim : int or None
        How many replies the server trims; None if it does not trim by norm.
    rng : numpy.random.Generator
        This round's random generator.
    own : Tensor, shape (b, d), dtype of ``honest``
        The updates that the Byzantine nodes got from honest training. Attacks use them as a disguise.
    sent : callable
        Maps crafted vectors v_j, shape (b, d), to Q(v_j), as the server would decode them.
    sizes, trusted : tuple of float, tuple of bool
        Each node's data size and trust flag as declared to the server, honest nodes first; empty if none are declared.
    total_size : float
        The total declared data size of all nodes, sampled or not; 0 if none is declared.
    array_sizes : tuple of int
        The sizes of the model's arrays, which add up to d; empty if unknown.
    oracle : Oracle or None
        The attackers' data and their copy of the server, for an attack that sets ``needs_oracle``.
    sketch : callable
        Below one bit, updates lie in the round's subspace, and the rest of a crafted vector is lost. This maps a gradient,
        shape (d,), into that subspace, with the gain of an honest update. From one bit on it changes nothing.
    """

    honest: Tensor
    nodes: tuple[int, ...]
    norms: tuple[float, ...]
    byzantine: int
    norm: Callable[[Tensor], float]
    trim: int | None
    rng: np.random.Generator
    own: Tensor
    sent: Callable[[Tensor], Tensor]
    sizes: tuple[float, ...] = ()
    trusted: tuple[bool, ...] = ()
    total_size: float = 0.0
    array_sizes: tuple[int, ...] = ()
    oracle: Oracle | None = None
    sketch: Callable[[Tensor], Tensor] = field(default=torch.detach, kw_only=True)

    @property
    def m(self) -> int:
        """The number of replies, honest and Byzantine: h + b."""
        return len(self.honest) + self.byzantine

    @property
    def mean(self) -> Tensor:
        """Mean of the honest vectors, shape (d,)."""
        return self.honest.mean(dim=0)

    @property
    def spread(self) -> Tensor:
        """Population standard deviation of the honest updates per coordinate, shape (d,)."""
        deviations = _deviations(self.honest)
        if _SQUARABLE[0] < vector_norm(deviations, math.inf) < _SQUARABLE[1]:
            return deviations
        scaled, peak = in_units(self.honest)
        return _deviations(scaled).mul_(peak)


def _deviations(rows: Tensor) -> Tensor:
    """Return each column's standard deviation. `torch.std` takes ten times as long over a few rows."""
    variances = [(columns - columns.mean(dim=0)).square_().mean(dim=0) for columns in torch.split(rows, _COLUMNS, dim=1)]
    return torch.cat(variances).sqrt_()


class Collusion(ABC):
    """Base class of colluding attacks. Instances are immutable; `craft` takes and returns the state between rounds."""

    name: ClassVar[str]
    kind: ClassVar[str] = "colluding"
    needs_gradient: ClassVar[bool] = False
    """Whether the attack needs the Byzantine nodes to compute gradient-ascent updates instead of training honestly."""
    needs_oracle: ClassVar[bool] = False
    """Whether the attack reads ``seen.oracle``."""

    def init(self) -> Any:
        """Return the attack's initial state; None for a stateless attack."""
        return None

    @abstractmethod
    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the Byzantine updates, in the dtype of ``seen.honest``, and the next state.

        The shape is (d,) if all Byzantine nodes send the same vector, or (b, d) for one row per node.
        """


def crafted(attack: Collusion, seen: Seen, state: Any) -> tuple[Tensor, Any]:
    """Return the Byzantine updates and next state from ``attack.craft``; raise `ConfigurationError` on a bad type or shape."""
    result, size = attack.craft(seen, state), seen.honest.shape[1]
    got = type(result).__name__
    if isinstance(result, tuple) and len(result) == 2:
        x, after = result
        if isinstance(x, Tensor) and x.shape in ((size,), (seen.byzantine, size)):
            return x, after
        got = f"shape {tuple(x.shape)}" if isinstance(x, Tensor) else type(x).__name__
    allowed = f"a Tensor of shape ({size},) or ({seen.byzantine}, {size}) and a state"
    raise ConfigurationError(f"attack {attack.name!r} must return {allowed}, got {got}")


def oracle_of(seen: Seen) -> Oracle:
    """Return ``seen.oracle``; raise `ConfigurationError` if there is none."""
    if seen.oracle is None:
        raise ConfigurationError("seen.oracle must be set for this attack, got None: give ColludingGrid a server and data")
    return seen.oracle

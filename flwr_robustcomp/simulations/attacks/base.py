"""The interface of colluding attacks, in which one omniscient adversary crafts all Byzantine updates."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.errors import ConfigurationError

__all__ = ["Collusion", "Seen", "crafted"]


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
        return torch.std(self.honest, dim=0, correction=0)


class Collusion(ABC):
    """Base class of colluding attacks. Instances are immutable; `craft` takes and returns the state between rounds."""

    name: ClassVar[str]
    kind: ClassVar[str] = "colluding"
    needs_gradient: ClassVar[bool] = False
    """Whether the attack needs the Byzantine nodes to compute gradient-ascent updates instead of training honestly."""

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

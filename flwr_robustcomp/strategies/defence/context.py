"""`RunContext`, the read-only facts about a run that a stage may depend on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from flwr_robustcomp.filters import Beside, Filter
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["Reference", "Root", "RunContext"]


class Reference(Protocol):
    """The server's own update in one round, which filters such as FLTrust's judge the nodes by."""

    @property
    def buffers(self) -> Mapping[str, Tensor] | None:
        """Its values of the uncompressed buffers, if a filter trusts it."""

    def beside(self, other: Beside) -> Beside:
        """Return the filters' extra inputs, with this update added."""

    def joined(self, aggregate: Tensor) -> Tensor:
        """Mix this update into the aggregate."""


class Root(Protocol):
    """The server's training on clean examples."""

    def asked(self, round_: Round, filters: Sequence[Filter], longest: float) -> Reference:
        """Train if the ``filters`` need it."""


@dataclass(frozen=True)
class RunContext:
    """The facts about a run that a stage may depend on."""

    trim: int = 0  # how many of the round's updates may be Byzantine
    seed: int = 0  # unknown to the nodes, outside simulations
    step_size: float = 1.0
    plain_steps: bool = False  # whether one model follows the mean of fresh updates, without a server optimiser
    sampled: bool = False  # whether the round asked only some of the nodes
    caps_sizes: bool = False  # whether the weighting is "vouched"
    screened: bool = False  # whether the length screen or a root limits the norms
    reads_sizes: bool = False  # whether the weighting is other than "equal"
    root: Root | None = None
    corrected: bool = False  # whether the nodes may correct their training by arrays from the server, as in SCAFFOLD

"""`RunContext`, the read-only facts about a run that a stage may depend on."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from torch import Tensor

from flwr_robustcomp.filters import Beside, Filter
from flwr_robustcomp.strategies.core.round import Round

__all__ = ["Excuse", "Reference", "Root", "RootUpdate", "RunContext"]


Excuse = Literal["direction", "new site"]
"""A reason for which `LengthScreen` lets an overlong update pass, to be clipped."""


class Reference(Protocol):
    """The server's own update in one round, which filters such as FLTrust's judge the nodes by."""

    @property
    def buffers(self) -> Mapping[str, Tensor] | None:
        """Its values of the uncompressed buffers, if a filter trusts it."""

    def beside(self, other: Beside) -> Beside:
        """Return the filters' extra inputs, with this update added."""

    def joined(self, aggregate: Tensor) -> Tensor:
        """Mix this update into the aggregate."""


RootUpdate = tuple[Tensor, Mapping[str, Tensor]]
"""The root's update, shape (d,), and the model that it has trained."""


class Root(Protocol):
    """The server's training on clean examples."""

    def asked(self, round_: Round, filters: Sequence[Filter], longest: float) -> Reference:
        """Train if the ``filters`` need it."""

    def update_from(self, round_: Round, model: Mapping[str, Tensor]) -> RootUpdate:
        """Train from a model; raise `ConfigurationError` if that fails."""

    def update_after(self, round_: Round, stepped: Iterable[tuple[str, Tensor]], trim: int) -> RootUpdate | None:
        """Do the same from the model that a server would make of the ``stepped`` arrays; None if that is not finite."""


@dataclass(frozen=True)
class RunContext:
    """The facts about a run that a stage may depend on."""

    trim: int = 0  # how many of the round's updates may be Byzantine
    seed: int = 0  # unknown to the nodes, outside simulations
    step_size: float = 1.0
    plain_steps: bool = False  # whether one model follows the mean of fresh updates, without a server optimiser
    sampled: bool = False  # whether the round asked only some of the nodes
    caps_sizes: bool = False  # whether the weighting is "vouched"
    root: Root | None = None
    corrected: bool = False  # whether the nodes may correct their training by arrays from the server, as in SCAFFOLD
    excuses: Collection[Excuse] = ()  # the stages' `Stage.length_excuses` in this round

"""The read-only inputs of the defence's stages beside the updates: `RunContext`, `Directions` and `RootVerdict`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from flwr_robustcomp.filters.cosines import Cosines

__all__ = ["Directions", "RootVerdict", "RunContext"]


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


@dataclass(frozen=True)
class Directions:
    """The result of comparing a round's updates with each other and with the last round's (`Comparison`)."""

    nodes: Sequence[int]  # the ids of the rows of ``cosines``: the nodes whose updates have a direction
    cosines: Cosines
    hindsight: Mapping[int, float]  # by node id, this round's support for its last update, in standard deviations
    heterogeneity: float  # over the run so far: 1 for IID nodes, and more for others
    agreement: float = 0.0  # the `Cosines.agreement` when the run began
    differing: Collection[int] = ()  # the atypical nodes whose last and present updates both oppose this round mildly


@dataclass(frozen=True)
class RootVerdict:
    """What `RootWitness` has found in a round, beside the nodes' weights."""

    failure: str | None = None  # why the root's function has failed
    opposed: bool = False  # whether even the best third of the nodes point against it
    cosines: Mapping[int, float] = field(default_factory=dict)  # by node id, with the root's update
    scores: Mapping[int, float] = field(default_factory=dict)  # by node id, for `Reputation`, in standard deviations
    favoured: Sequence[int] = ()  # the nodes that help it far more than most
    buffers: Mapping[str, Tensor] | None = None  # the next values of the uncompressed arrays
    statistics: Mapping[str, Tensor] = field(default_factory=dict)  # the running statistics after the root's training

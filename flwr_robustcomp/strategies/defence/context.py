"""The read-only inputs of the defence's stages beside the updates: `RunContext` and `Directions`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from flwr_robustcomp.filters.cosines import Cosines

__all__ = ["Directions", "RunContext"]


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

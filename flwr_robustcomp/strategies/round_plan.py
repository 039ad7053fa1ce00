"""`RoundPlan`, the frozen description of a training round."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

__all__ = ["RoundPlan"]


@dataclass(frozen=True)
class RoundPlan:
    """The facts about a round that are settled before its messages leave. The parts of the `Server` only read them.

    The strategy states its own, and `Server.configure_train` adds those of the combiner, the sample and the Grid. The trim and
    the step are not among them, because an override of ``aggregate_train`` may still change those (`AggregationPlan`).
    """

    number: int = 0

    # From the strategy
    strict: bool = False
    adaptive_step: bool = False  # whether the server's step is Adam's
    reads_padding: bool = False  # whether the nodes may be offered zero padding; the combiner must agree

    # From the strategy, for the advice in the log
    uncapped_sizes: bool = False  # whether the cap on reported sizes is lifted
    root_sets_weights: bool = False  # whether a stage weights the nodes by clean examples; a filter that reads them does not
    could_use_root: bool = False  # whether such a stage would, if the user gave some
    removable_stages: Collection[str] = ()  # those that the value false removes, without a conflict with other settings

    # Differential privacy
    quorum: int = 0  # the fewest replies that the noise of a wrapper around the strategy fits
    adds_noise: bool = False  # whether the app's strategy is wrapped for it
    nodes_clip: bool = False  # whether the messages ask for clipping, which a wrapper around the plugin can also do

    # From the sample and the Grid
    sampled: bool | None = None  # whether available nodes were left out; None if nobody was asked
    training: int = 0  # how many trainings came before this one on the same nodes
    resumed: bool = False  # whether this run took over an earlier run's training
    branch: str = ""  # see `wire.offer.BRANCH`

    @property
    def has_wrapper(self) -> bool:
        """Whether one of Flower's privacy wrappers stands inside or around the strategy."""
        return self.adds_noise or self.quorum > 0

    @property
    def private(self) -> bool:
        """Whether anybody adds noise for differential privacy. Nothing may then reveal the mean without that noise."""
        return self.adds_noise or self.nodes_clip

"""`RoundPlan`, the frozen description of a training round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from flwr_robustcomp.defence.round import Conditions


@dataclass(frozen=True)
class RoundPlan:
    """The description of a round. The parts of the `Server` only read it.

    The strategy states its own part, and the server adds those of the combiner, the sample, the Grid and the replies.
    """

    number: int = 0
    strategy: str = ""  # its class name, for messages

    # From the strategy
    strict: bool = False
    adaptive_step: bool = False  # whether the server's step is Adam's
    reads_padding: bool = False  # whether the nodes may be offered zero padding; the combiner must agree

    # From the strategy, for the aggregation
    trim: int | float = 0  # the count or fraction of Byzantine nodes that the strategy expects
    stage_trims: Sequence[int | float] = ()  # the same for each filter that expects any
    radius: float | None = None  # of the l2 ball that the model is projected onto
    believes_sizes: bool = False  # whether reported example counts serve as weights when no Byzantine nodes are expected
    root_sets_weights: bool = False  # whether a stage weights the nodes by clean examples; a filter that reads them does not
    step_size: float = 1.0  # the factor on the updates, where no defence runs
    learning_rate: float = 1.0  # the factor on the mean update that the defence has already put into its step
    connected: Sequence[int] = ()  # all connected nodes, also those outside the sample

    # From the strategy, for the advice in the log
    uncapped_sizes: bool = False  # whether the cap on reported sizes is lifted
    could_use_root: bool = False  # whether a stage would weight the nodes by clean examples, if the user gave some

    # From the combiner; the defaults are those of a plain mean
    follows_mean: bool = True  # whether the model does, without an optimiser or a step of the app's
    has_optimiser: bool = False
    has_adaptive_optimiser: bool = False
    may_lengthen_steps: bool = False  # whether an optimiser or the app's code can take the model beyond the mean
    has_rule: bool = False  # whether it is a robust rule of Flower's
    rule_trims: Sequence[int | float] = ()  # the count or fraction of Byzantine nodes that this rule expects
    reads_updates: bool = False  # one by one, and not only their mean
    runs_own_code: bool = False  # whether the app's code aggregates, and may read more of a reply than the model
    has_named_arrays: bool = False  # whether it is known to be of the Message API, whose replies name their arrays

    # Differential privacy
    quorum: int = 0  # the fewest replies that the noise of a wrapper around the strategy fits
    adds_noise: bool = False  # whether the app's strategy is wrapped for it
    nodes_clip: bool = False  # whether the messages ask for clipping, which a wrapper around the plugin can also do

    # From the sample and the Grid
    sampled: bool = False  # whether available nodes were left out, or may be if nobody was asked
    training: int = 0  # how many trainings came before this one on the same nodes
    resumed: bool = False  # whether this run took over an earlier run's training
    branch: str = ""  # see `wire.offer.BRANCH`
    asynchronous: bool = False

    # From the latest replies
    one_model: bool = True  # whether the nodes all trained the same weights, and replaced none
    corrected: bool = False  # whether their training may have had a correction from the server, as in SCAFFOLD

    @property
    def takes_plain_steps(self) -> bool:
        """Whether one model follows the mean of fresh updates, as under FedAvg."""
        return self.follows_mean and self.one_model and not self.asynchronous

    @property
    def conditions(self) -> Conditions:
        """The part of the plan that the defence depends on."""
        return Conditions(self.connected, self.sampled, self.takes_plain_steps, self.corrected)

    @property
    def has_wrapper(self) -> bool:
        """Whether one of Flower's privacy wrappers stands inside or around the strategy."""
        return self.adds_noise or self.quorum > 0

    @property
    def private(self) -> bool:
        """Whether anybody adds noise for differential privacy. Nothing may then reveal the mean without that noise."""
        return self.adds_noise or self.nodes_clip

    @property
    def trims(self) -> tuple[int | float, ...]:
        """Every count or fraction of Byzantine nodes that a part of the round expects."""
        return (self.trim, *self.stage_trims, *self.rule_trims)

    def aggregating_as(self, later: RoundPlan) -> RoundPlan:
        """Take the aggregation's settings from a ``later`` plan, because an override of ``aggregate_train`` may change them."""
        return replace(
            self,
            strategy=later.strategy,
            trim=later.trim,
            stage_trims=later.stage_trims,
            radius=later.radius,
            believes_sizes=later.believes_sizes,
            root_sets_weights=later.root_sets_weights,
            step_size=later.step_size,
            learning_rate=later.learning_rate,
            connected=later.connected,
        )

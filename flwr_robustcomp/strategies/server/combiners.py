"""The two ways to make the next model of a round's updates: the packed mean, or the app's own strategy."""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace
from typing import Protocol

from flwr.serverapp.strategy import Bulyan, FedTrimmedAvg, MultiKrum

from flwr_robustcomp.defence.round import SkippedRound
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.flower.builtin import flower_ancestors, has_rule, is_optimiser
from flwr_robustcomp.strategies.hosting import Combined, StrategyAdapter
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.transport import Transport


class Combiner(Protocol):
    """The part of a `Server` that makes the next model."""

    def describe(self, plan: RoundPlan) -> RoundPlan:
        """Return the plan with this combiner's properties, as they are now."""

    def prepare(self, validated: ValidatedReplies, plan: RoundPlan, trim: int) -> bool:
        """Fit the replies to this combiner, in place, before the defence; return whether the nodes replace some arrays."""

    def combine(self, updates: AcceptedUpdates, trim: int) -> Combined:
        """Return the next model, or why there is none. At most ``trim`` of the updates are Byzantine."""


class PackedMean:
    """Subtracts the defence's aggregate from the model, and decodes no single update."""

    def describe(self, plan: RoundPlan) -> RoundPlan:
        """Return the plan without padding, which only an app's strategy undoes. Its other defaults are a plain mean's."""
        return replace(plan, reads_padding=False)

    def prepare(self, validated: ValidatedReplies, plan: RoundPlan, trim: int) -> bool:
        """Leave the replies as they are."""
        return False

    def combine(self, updates: AcceptedUpdates, trim: int) -> Combined:
        """Take the step, unless it overflows."""
        try:
            return Combined(updates.mean())
        except SkippedRound as skipped:
            return Combined(skipped=str(skipped))


@dataclass(frozen=True)
class AppStrategy:
    """Lets the app's own strategy, which ``adapter`` runs, aggregate the updates."""

    adapter: StrategyAdapter
    transport: Transport
    is_first_round: bool

    def describe(self, plan: RoundPlan) -> RoundPlan:
        """Return the plan with the properties of the strategy. The app may replace it between rounds."""
        adapter = self.adapter
        has_optimiser = is_optimiser(adapter.core)
        applies_updates_itself = adapter.has_own_code and adapter.differences
        runs_own_code = adapter.has_own_code and not (adapter.replaced or adapter.private)
        return replace(
            plan,
            follows_mean=adapter.averages and not (has_optimiser or applies_updates_itself),
            has_optimiser=has_optimiser,
            has_adaptive_optimiser="FedOpt" in flower_ancestors(adapter.core),
            may_lengthen_steps=has_optimiser or (adapter.has_own_code and not has_rule(adapter.core)),
            has_rule=has_rule(adapter.core),
            rule_trims=_trims_of(adapter.core),
            adds_noise=adapter.private,
            reads_padding=plan.reads_padding and not adapter.private,
            reads_updates=not adapter.stays_packed,
            runs_own_code=runs_own_code,
            has_named_arrays=adapter.has_named_arrays,
        )

    def prepare(self, validated: ValidatedReplies, plan: RoundPlan, trim: int) -> bool:
        """Reject the replies that would break the strategy. Zero padding moves the start of the step, past the stages."""
        receiver = self.transport.receiver
        has_model = receiver.expected.has_model
        warn = has_model and self.is_first_round and plan.step_size == 1
        receiver.choose(validated, trim)
        self.adapter.screen(validated, receiver.expected, trim, self.transport.nodes.known, warn=warn)
        arrays_replaced = False
        if has_model and self.adapter.may_sum and plan.step_size == 1 and not plan.private:
            arrays_replaced = receiver.rebase(validated, self.transport.downlink_encoder.model_of)
        receiver.pad(validated, trim)
        return arrays_replaced

    def combine(self, updates: AcceptedUpdates, trim: int) -> Combined:
        """Give the strategy the defence's mean if that is all it needs, and otherwise replies that are decoded when read."""
        if isinstance(updates, KeptUpdates) and self.adapter.stays_packed:
            return self.adapter.attempt(
                functools.partial(self.adapter.combine_packed, updates), updates.expected, updates.replied
            )
        from flwr_robustcomp.strategies.hosting.dense_aggregation import DenseAggregation  # noqa: PLC0415 - not for the default

        return DenseAggregation(self.adapter, self.transport.nodes.roster or Roster()).combine(updates, trim)


def _trims_of(strategy: object) -> tuple[int | float, ...]:
    if isinstance(strategy, MultiKrum | Bulyan):
        return (strategy.num_malicious_nodes,)
    if isinstance(strategy, FedTrimmedAvg):
        return (float(strategy.beta),)
    return ()

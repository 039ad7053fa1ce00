"""`Server`, the owner of a round. It is no Flower strategy: every strategy of this package adapts it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.blas import one_blas_thread
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.bits.controller import BitController, Observed, Signals, Step
from flwr_robustcomp.strategies.bits.savings import Savings
from flwr_robustcomp.strategies.core.post_processing import NextModel
from flwr_robustcomp.strategies.core.remainders import Remainders
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.defence.log import log_new
from flwr_robustcomp.strategies.defence.stage import SteppedModel
from flwr_robustcomp.strategies.defence.update import Update
from flwr_robustcomp.strategies.flower.guards import Guard
from flwr_robustcomp.strategies.flower.private import (
    accountant_of,
    check_buffers,
    check_model,
    enclosing_wrapper,
    is_clipped,
    wrapper_in,
)
from flwr_robustcomp.strategies.flower.private_mean import calibrated
from flwr_robustcomp.strategies.hosting import Combined, StrategyAdapter
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.nodes.sampling import Sampler
from flwr_robustcomp.strategies.nodes.trainings import training_on
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.metrics import MetricBound
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.combiners import AppStrategy, Combiner, PackedMean
from flwr_robustcomp.strategies.server.phases import (
    Replies,
    RoundResult,
    Skip,
    admit,
    finish,
    report_defence,
    report_undefended,
    select,
    skipping,
)
from flwr_robustcomp.strategies.server.transport import Transport
from flwr_robustcomp.strategies.state import from_records, to_records
from flwr_robustcomp.wire.privacy import Spent

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.defence.chain import Defence
    from flwr_robustcomp.strategies.defence.result import Correction, States

__all__ = ["Aggregate", "RoundResult", "Server", "StageStates", "StagedDefence"]

Aggregate = Callable[[Round], Outcome]
"""A strategy's own ``aggregate``, with its state."""


class StagedDefence(NamedTuple):
    """A `Defence`, with the moments of its server optimiser, which the round may overwrite."""

    defence: Defence
    moments: Mapping[str, Tensor]


@dataclass(frozen=True)
class StageStates:
    """The stages' ``latest`` states, and those before the latest round, so that a round aggregated twice counts once."""

    latest: States = field(default_factory=dict)
    round_: int | None = None
    earlier: States = field(default_factory=dict)

    def before(self, server_round: int) -> States:
        """Return the states with which a round begins."""
        if server_round == 1:
            return {}
        if server_round == self.round_:
            return self.earlier
        return self.latest


@dataclass(eq=False)
class Server:
    """Runs the rounds with four parts: the `transport`, the controller of the `bits`, a defence, and the `combiner`.

    The strategy passes its defence with each round's replies, and the server keeps the stages' states. ``adapter`` runs the
    app's own strategy, if there is one.
    """

    transport: Transport
    adapter: StrategyAdapter | None = None
    bits: BitController = field(init=False)
    plan: RoundPlan = field(init=False, default=RoundPlan())  # of the latest training round
    stage_states: StageStates = field(init=False, default=StageStates())
    remainders: Remainders = field(init=False, default_factory=Remainders)
    logged: set[str] = field(init=False, default_factory=set)  # the topics of the defence's notices so far
    guard: Guard = field(init=False, default_factory=Guard)

    def __post_init__(self) -> None:
        self.bits = BitController(self.transport.packing)

    def take_adapter(self, adapter: StrategyAdapter) -> None:
        """Let the app's strategy combine the updates and aggregate the evaluations from now on."""
        self.adapter = adapter
        self.guard = adapter.guard
        self.transport.weigh_by(adapter.sampling().get("weighted_by_key"), evaluations=adapter.evaluation_is_weighted)

    @property
    def combiner(self) -> Combiner:
        """The part that makes the next model."""
        if self.adapter is None:
            return PackedMean()
        return AppStrategy(self.adapter, self.transport)

    @property
    def private(self) -> bool:
        """Whether the app's strategy is wrapped for differential privacy."""
        return self.adapter is not None and self.adapter.private

    def described(self, plan: RoundPlan) -> RoundPlan:
        """Return a plan with the properties of the combiner and the arrivals, which the app may change between rounds."""
        return replace(self.combiner.describe(plan), asynchronous=self.transport.arrivals.asynchronous)

    # -- asking ------------------------------------------------------------------------------------------------------------

    def configure_train(
        self, plan: RoundPlan, arrays: ArrayRecord, grid: Grid, sampler: Sampler, renumber: Callable[[Mapping[int, int]], None]
    ) -> list[Message]:
        """Begin a round with the strategy's part of its ``plan``, and return the messages, with the model compressed.

        ``renumber`` moves the strategy's state from the former ids of some sites to their new ones.
        """
        self.stage_states = StageStates(self.stage_states.latest)
        with self.transport.history.guarding(arrays):
            self._check_private_model(arrays)
            self.transport.check_begun(grid, sampler.strategy)
            messages = self.transport.sample(plan.number, grid, sampler)
            # Only now, because sites connect while sampling waits for them.
            if new_ids := self.transport.history.nodes.recognise(grid, [each.metadata.dst_node_id for each in messages]):
                renumber(new_ids)
            self.bits.begin_round(plan, self.transport.receiver.packing)
            self.plan = self._completed(plan, arrays, grid, messages)
            self.transport.check_private(self.plan.private)
            return self.transport.ask_to_train(self.plan, self.bits, arrays, messages, grid, sampler.options.configrecord_key)

    def _completed(self, plan: RoundPlan, arrays: ArrayRecord, grid: Grid, messages: Sequence[Message]) -> RoundPlan:
        training = training_on(grid)
        training.enter_round(plan.number, arrays)
        return replace(
            self.described(plan),
            nodes_clip=any(wire.offer.offered(message.content, "clipping_norm") for message in messages[:1]),
            sampled=self.transport.history.sampling.leaves_out_nodes(len(messages)) if messages else plan.sampled,
            training=training.number,
            resumed=isinstance(grid, Grid) and training.resumed,  # the old API counts from 1
            branch=training.branch,
            one_model=self.plan.one_model,
        )

    def _check_private_model(self, arrays: ArrayRecord) -> None:
        """Refuse a model that a privacy wrapper, inside or around this package's strategy, would not protect whole."""
        if self.adapter is not None and self.private:
            check_model(wrapper_in(self.adapter.strategy), arrays)
        outer = enclosing_wrapper()
        if outer is not None:
            check_model(outer, arrays)
            check_buffers(outer, arrays, self.transport.packing)

    def replace_messages(self, server_round: int, arrays: ArrayRecord, grid: Grid, messages: list[Message]) -> list[Message]:
        """Take the messages that a subclass has made of those of `configure_train`, and compress their model."""
        self.plan = replace(self.plan, number=server_round)
        return self.transport.ask_again(self.plan, self.bits, arrays, messages, grid)

    def configure_evaluate(self, arrays: ArrayRecord, grid: Grid, sample: Callable[[], Iterable[Message]]) -> list[Message]:
        """Return the evaluation messages, with the model compressed. Raise if all training so far failed with one error."""
        with self.transport.history.guarding(arrays):
            messages = self.transport.sample_evaluators(arrays, grid, sample, self.plan.trims)
        return self.transport.pack(self.plan, self.bits, arrays, messages, grid)

    # -- aggregating -------------------------------------------------------------------------------------------------------

    def aggregate_train(
        self, later: RoundPlan, messages: Iterable[Message], defence: StagedDefence | Aggregate | None
    ) -> RoundResult:
        """Compute the next model from a round's replies. No client reply can cause an exception.

        ``later`` is the strategy's plan as it is by now. Without a ``defence``, the combiner gets all accepted updates.
        """
        self.plan = self.described(self.plan.aggregating_as(later))
        replies = self._receive(later.number, messages)
        if self.adapter is not None and not replies.request.has_model:
            return self._pass_on(replies, self.adapter)
        try:
            round_ = admit(replies, self.transport)
            if defence is None:
                outcome = None
                report = report_undefended(replies, round_)
            else:
                with skipping(replies.report):
                    outcome = self.defend(round_, *defence) if isinstance(defence, StagedDefence) else defence(round_)
                report = report_defence(replies, round_, outcome)
                self._note_moves(replies, round_, outcome)

            updates = select(replies, round_, outcome, self.remainders)
            aggregate_norm = self._aggregate_norm(updates)  # before the next model takes the aggregate's place
            combined = self._combine(updates, replies.trim)
            if combined.model is not None:
                self.remainders = Remainders(combined.model.remainders)
            self._choose_bits(replies, self._step(combined.model, outcome, updates.step_size))
            self._note_gain(updates, combined.model, aggregate_norm)
            result = finish(replies, report, outcome, combined)
        except Skip as skip:
            result = RoundResult(skip.report, replies.validated, metrics=skip.metrics)
        self.guard.bound.log("aggregate_train")
        self._compare_variances(replies, result.arrays)
        self.transport.settle(replies.validated, result.arrays)
        return self._with_privacy(result)

    def _with_privacy(self, result: RoundResult) -> RoundResult:
        """Add to the report what the accountant of the app's privacy wrapper has counted. It holds for every node."""
        accountant = accountant_of(self.adapter.strategy) if self.adapter is not None and self.private else None
        if accountant is None:
            return result
        spent = accountant.get_privacy_spent()
        neighbours = accountant.config.neighboring_relation.value
        privacy = dict.fromkeys(result.validated.asked, Spent(spent.epsilon, spent.delta, neighbours))
        return replace(result, report=replace(result.report, privacy=privacy))

    def _pass_on(self, replies: Replies, adapter: StrategyAdapter) -> RoundResult:
        """Give the app's strategy the replies of a round without a model. There is no update to defend."""
        from flwr_robustcomp.strategies.hosting.without_model import pass_on  # noqa: PLC0415 - not for the default

        validated = replies.validated
        with self.transport.history.guarding():
            combined = pass_on(adapter, replies.report.round_, validated, replies.request, self.transport.policy, replies.trim)
        report = replace(replies.report, skipped=combined.skipped, quorum=combined.quorum)
        return RoundResult(report, validated, None if combined.model is None else combined.model.arrays, combined.metrics)

    def defend(self, round_: Round, defence: Defence, moments: Mapping[str, Tensor]) -> Outcome:
        """Run the stages, and keep their states and measurements. Return the outcome, or raise why there is none."""
        if self.adapter is not None and not self.adapter.decodes_replies:  # if it does after all, the defence sums again
            round_ = replace(round_, needs_terms=False)
        states = self.stage_states.before(round_.number)
        with one_blas_thread():
            result = defence.run(round_, states, moments)

        self.stage_states = StageStates(result.states, round_.number, states)
        outcome = result.outcome
        if not isinstance(outcome, Outcome):
            raise outcome
        self.transport.history.monitor.hear(result.measurements)
        log_new(result.measurements.notices, self.logged)
        if result.correct is None:
            return outcome
        return replace(outcome, after_step=functools.partial(self._corrected, round_, result.correct, result.states))

    def _corrected(self, round_: Round, correct: Correction, states: States, model: NextModel) -> NextModel:
        """Return the model as the stages correct it, and keep their new states."""
        arrays, corrected_states = correct(SteppedModel(wire.shared_tensors(model.arrays), model.step), states)
        if self.stage_states.latest is states:  # otherwise the round was aggregated again, and the later states count
            self.stage_states = replace(self.stage_states, latest=corrected_states)
        if not arrays:
            return model
        corrected = wire.for_app(wire.to_arrays(arrays), round_.layout.app_dtypes)
        return replace(model, arrays=ArrayRecord({**model.arrays, **corrected}))

    def _receive(self, server_round: int, messages: Iterable[Message]) -> Replies:
        """Validate the replies as they come, fit them to the combiner, and show them to the controller of the bits."""
        transport = self.transport
        plan = self.plan
        validated = transport.receive(messages)
        trim = min(trim_of(plan.trim, validated.voters), _largest_minority(len(validated.accepted)))
        arrays_replaced = self.combiner.prepare(validated, plan, trim)
        request = transport.receiver.expected
        plan = self.plan = replace(
            plan, one_model=not (arrays_replaced or request.personal), corrected=arrays_replaced or request.has_correction
        )

        most_expected = max(trim_of(each, validated.voters) for each in plan.trims)
        self._bound_metrics([*validated.accepted, *validated.abstentions], most_expected, len(request.nodes))
        signals = Signals(
            adaptive_optimiser=plan.has_adaptive_optimiser,
            arrays_replaced=arrays_replaced,
            attackers=min(most_expected, _largest_minority(validated.voters)),
        )
        observed = self.bits.observe_replies(plan, validated, request, signals) if request.has_model else Observed()
        if arrays_replaced:  # an earlier update cannot be rebased, as the model that its node received is gone
            transport.suspend_stale_updates("the nodes replace some of the model's arrays")
        return Replies(plan, request, validated, trim, observed, transport.report_traffic(server_round, validated))

    def _bound_metrics(self, replies: Sequence[Update | Evaluation], attackers: int, asked: int) -> None:
        """Set the bound on the means of these replies' metrics."""
        sent = {reply.node_id: reply.metrics for reply in replies}
        history = self.transport.history
        self.guard.bound = MetricBound(sent, attackers, history.nodes.roster or Roster(), history.ledger.names, asked)

    def _note_moves(self, replies: Replies, round_: Round, outcome: Outcome) -> None:
        """Show the monitor how far each update pulls the step."""
        norms = {**outcome.norms, **replies.validated.norms}
        self.transport.history.monitor.note_moves(round_, norms, outcome.weights)

    def _combine(self, updates: AcceptedUpdates, trim: int) -> Combined:
        with self.transport.history.guarding():
            if self.adapter is None or not self.private:
                return self.combiner.combine(updates, trim)
            wrapper = wrapper_in(self.adapter.strategy)
            asked = max(len(updates.validated.asked), 1)  # unlike the number of valid replies, this depends on no node's data
            trimmed = min(trim_of(self.plan.trim, asked), _largest_minority(asked)) if is_clipped(wrapper) else 0
            with calibrated(wrapper, has_own_code=self.adapter.has_own_code, counted=1 - trimmed / asked):
                return self.combiner.combine(updates, trim)

    def _step(self, model: NextModel | None, outcome: Outcome | None, step_size: float) -> Step | None:
        """Describe the step for the controller of the bits. The app's strategy may return no model, or one of another form."""
        if model is None or model.step is None:
            return None
        has_momentum = outcome is not None and (outcome.has_momentum or bool(outcome.state))
        has_late_replies = self.transport.arrivals.staleness_limit > 0
        carries_over = self.plan.has_optimiser or has_momentum or has_late_replies
        return Step(model.arrays, model.step, self.plan.learning_rate * step_size, carries_over)

    def _choose_bits(self, replies: Replies, step: Step | None) -> None:
        """Below one bit, choose the next round's folds, and keep what they have saved for the log."""
        statistics = replies.bits.statistics
        if statistics is not None:
            self.bits.observe_step(statistics, step)
            self.transport.history.savings = Savings.of(statistics)

    def _aggregate_norm(self, updates: AcceptedUpdates) -> float | None:
        """Return the norm of the defence's aggregate, if an optimiser may lengthen it.

        Among several models, the app's step also undoes their differences, and says nothing of the nodes' lag.
        """
        if self.plan.private or not isinstance(updates, KeptUpdates):
            return None
        if updates.outcome.aggregate_norm is None and self.plan.may_lengthen_steps and self.plan.one_model:
            return updates.step_norm()
        return updates.outcome.aggregate_norm

    def _note_gain(self, updates: AcceptedUpdates, model: NextModel | None, aggregate_norm: float | None) -> None:
        """Keep for the downlink how far an optimiser has lengthened the aggregate, unless that lacks privacy's noise."""
        if model is None or model.step is None or self.plan.private or not isinstance(updates, KeptUpdates):
            return
        self.transport.history.monitor.steps.note_gain(model.step, aggregate_norm)

    def _compare_variances(self, replies: Replies, arrays: ArrayRecord | None) -> None:
        """Let the monitor compare the running variances, unless noise for privacy would hide them."""
        if not replies.validated.accepted or self.plan.private:
            return
        if arrays is not None and replies.request.layout.app_dtypes:
            arrays = wire.to_arrays(wire.float_tensors(arrays))
        self.transport.history.monitor.evidence.compare_variances(replies.validated.accepted, replies.request.model, arrays)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], sum_up: Callable[[int, Sequence[Evaluation]], MetricRecord]
    ) -> MetricRecord | None:
        """Validate the evaluation replies, and return their aggregated metrics with reply counts; None if none came.

        The app's own strategy aggregates if there is one, and otherwise ``sum_up``.
        """
        accepted = self.transport.receive_evaluations(replies)
        evaluation = self.transport.evaluation
        if not accepted and not evaluation.rejected:
            return None
        sample = evaluation.sample(accepted)
        self.transport.history.progress.hear_nodes(server_round, sample.replies, evaluation.attackers)
        self.transport.history.check_evaluations(server_round, sample)
        if self.adapter is not None:
            sum_up = self.adapter.sum_up
        self._bound_metrics(accepted, evaluation.attackers, len(evaluation.nodes))
        with self.transport.history.guarding():
            result = sum_up(server_round, accepted)
        self.guard.bound.log("aggregate_evaluate")
        self.transport.history.evaluated(server_round, result, "nodes")
        result.update(evaluation.counts(len(accepted)))
        result.update(self.transport.downlink_encoder.traffic.evaluation_metrics())
        return result

    # -- checkpoints -------------------------------------------------------------------------------------------------------

    def save(self) -> RecordDict:
        """Return the records of the `ServerState`."""
        from flwr_robustcomp.strategies.server.state import HistoryState, ServerState  # noqa: PLC0415 - only for checkpoints

        history = HistoryState.of(self.transport.history)
        downlink = self.transport.downlink_encoder.save()
        return to_records(ServerState(history, downlink, self.bits.rate, self.remainders.by_label or None))

    def resume_from(self, records: RecordDict) -> None:
        """Go on from the records of `save`. All are read first, so a `ConfigurationError` changes nothing."""
        from flwr_robustcomp.strategies.server.state import ServerState  # noqa: PLC0415 - as above

        state = from_records(ServerState, records)
        encoder = self.transport.downlink_encoder
        encoder.resume(encoder.load(state.downlink))
        state.history.apply_to(self.transport.history)
        self.bits = BitController(self.transport.packing, state.rate)
        self.remainders = Remainders(state.remainders or {})


def _largest_minority(nodes: int) -> int:
    return max(0, nodes - 1) // 2

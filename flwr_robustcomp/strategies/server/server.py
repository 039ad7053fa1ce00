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
from flwr_robustcomp.defence.measurements import log_new
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import SteppedModel
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.bits.controller import BitController, Observed, Signals, Step
from flwr_robustcomp.strategies.bits.savings import Savings
from flwr_robustcomp.strategies.flower.guards import Guard
from flwr_robustcomp.strategies.hosting import StrategyAdapter
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.nodes.directory import NodeDirectory
from flwr_robustcomp.strategies.nodes.sampling import Sampler, mark_rare_sampling, training_on
from flwr_robustcomp.strategies.post_processing import NextModel, Remainders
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
    gauges_of,
    report_defence,
    report_undefended,
    select,
    skipping,
)
from flwr_robustcomp.strategies.server.privacy import Privacy, privacy_of
from flwr_robustcomp.strategies.server.transport import Offer, Transport
from flwr_robustcomp.strategies.state import from_records, to_records
from flwr_robustcomp.wire.flower.grids import grids_in, is_simulated

if TYPE_CHECKING:
    from flwr_robustcomp.defence.chain import Defence
    from flwr_robustcomp.defence.stage import Correction, States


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
    """Runs the rounds with the `transport`, the controller of the `bits`, a defence and the `combiner`, into the `history`.

    The strategy passes its defence with each round's replies, and the server keeps the stages' states. ``adapter`` runs the
    app's own strategy, if there is one.
    """

    transport: Transport
    history: RunHistory
    adapter: StrategyAdapter | None = None
    bits: BitController = field(init=False)
    plan: RoundPlan = field(init=False, default=RoundPlan())  # of the latest training round
    stage_states: StageStates = field(init=False, default=StageStates())
    remainders: Remainders = field(init=False, default_factory=Remainders)
    logged: set[str] = field(init=False, default_factory=set)  # the topics of the defence's notices so far
    privacy: Privacy = field(init=False, default_factory=Privacy)  # of the latest training round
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
        return AppStrategy(self.adapter, self.transport, is_first_round=not self.history.reports)

    @property
    def nodes(self) -> NodeDirectory:
        """The nodes' names and standings."""
        return self.history.nodes

    @property
    def monitor(self) -> Monitor:
        """The part that makes the findings. A resume replaces it."""
        return self.history.monitor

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
        history, transport = self.history, self.transport
        self.stage_states = StageStates(self.stage_states.latest)
        with history.guarding(arrays):
            self.privacy = privacy_of(self.adapter, arrays, transport.packing)
            transport.check_begun(grid, sampler.strategy, is_first_round=not history.reports)
            messages = self._sample(plan.number, grid, sampler)
            # Only now, because sites connect while sampling waits for them.
            if new_ids := self.nodes.recognise(grid, [message.metadata.dst_node_id for message in messages]):
                renumber(new_ids)
            self.bits.begin_round(plan, transport.receiver.packing)
            self.plan = self._completed(plan, arrays, grid, messages)
            messages = transport.ask_to_train(self.plan, self._offer, arrays, messages, grid, history.sampling.fewest)
            self.monitor.enter_round(self.plan)
            if isinstance(grid, Grid) and not any(map(is_simulated, grids_in(grid))):  # the old API has no Grid
                history.releases.ask(messages, sampler.options.configrecord_key, first=not history.reports)
            return self._pack(arrays, messages, grid)

    def _sample(self, server_round: int, grid: Grid, sampler: Sampler) -> list[Message]:
        """Return the training messages as the strategy builds them. The first round raises if it has too few nodes."""
        history = self.history
        messages = []
        if history.begin_round(server_round):
            messages = history.sampling.sample(server_round, grid, sampler, is_first=server_round == 1 and history.is_new)
        if self.transport.packing.unbiased is not None:
            mark_rare_sampling(messages, len(list(grid.get_node_ids())), sampler.options.configrecord_key)
        return messages

    @property
    def _offer(self) -> Offer:
        return functools.partial(self.bits.offer, self.plan)

    def _pack(self, arrays: ArrayRecord, messages: list[Message], grid: Grid) -> list[Message]:
        """Return the messages with the model compressed."""
        steps = self.monitor.steps
        return self.transport.downlink_encoder.pack(
            arrays,
            messages,
            grid,
            longest_step=steps.longest,
            step_gain=steps.gain,
            hides_step=self.plan.nodes_clip,
            folded=self.bits.downlink,
        )

    def _completed(self, plan: RoundPlan, arrays: ArrayRecord, grid: Grid, messages: Sequence[Message]) -> RoundPlan:
        training = training_on(grid)
        training.enter_round(plan.number, arrays)
        return replace(
            self.described(plan),
            nodes_clip=any(wire.offer.offered(message.content, "clipping_norm") for message in messages[:1]),
            sampled=self.history.sampling.leaves_out_nodes(len(messages)) if messages else plan.sampled,
            training=training.number,
            resumed=isinstance(grid, Grid) and training.resumed,  # the old API counts from 1
            branch=training.branch,
            one_model=self.plan.one_model,
        )

    def replace_messages(self, server_round: int, arrays: ArrayRecord, grid: Grid, messages: list[Message]) -> list[Message]:
        """Take the messages that a subclass has made of those of `configure_train`, and compress their model."""
        self.plan = replace(self.plan, number=server_round)
        messages = self.transport.ask_again(self.plan, self._offer, arrays, messages, grid)
        self.history.releases.sent(messages)
        return self._pack(arrays, messages, grid)

    def configure_evaluate(self, arrays: ArrayRecord, grid: Grid, sample: Callable[[], Iterable[Message]]) -> list[Message]:
        """Return the evaluation messages, with the model compressed. Raise if all training so far failed with one error."""
        history = self.history
        with history.guarding(arrays):
            history.patience.check_common_fault()
            training_on(grid).model = arrays
            history.progress.note_model(arrays)
            sampled = [] if history.progress.stopped else list(sample())
            messages = self.transport.ask_to_evaluate(sampled, grid, self.plan.trims)
        return self._pack(arrays, messages, grid)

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
        gauges = gauges_of(self.monitor, self.plan)
        try:
            round_ = admit(replies, self.transport, self.history.sampling.resting)
            if defence is None:
                outcome = None
                report = report_undefended(replies, round_)
            else:
                with skipping(replies.report):
                    outcome = self.defend(round_, *defence) if isinstance(defence, StagedDefence) else defence(round_)
                report = report_defence(replies, round_, outcome)
                self._note_moves(replies, round_, outcome)

            updates = select(replies, round_, outcome, self.remainders)
            gauges.before_step(updates)
            with self.history.guarding(), self.privacy.calibrating(len(replies.validated.asked), self.plan.trim):
                combined = self.combiner.combine(updates, replies.trim)
            if combined.model is not None:
                self.remainders = Remainders(combined.model.remainders)
            self._choose_bits(replies, self._step(combined.model, outcome, updates.step_size))
            gauges.after_step(combined.model)
            result = finish(replies, report, outcome, combined)
        except Skip as skip:
            result = RoundResult(skip.report, replies.validated, metrics=skip.metrics)
        self.guard.bound.log("aggregate_train")
        gauges.after_round(replies, result.arrays)
        self.transport.settle(replies.validated, result.arrays)
        spent = self.privacy.spent(replies.validated.asked)
        return replace(result, report=replace(result.report, privacy=spent)) if spent else result

    def _pass_on(self, replies: Replies, adapter: StrategyAdapter) -> RoundResult:
        """Give the app's strategy the replies of a round without a model. There is no update to defend."""
        from flwr_robustcomp.strategies.hosting.dense_aggregation import pass_on  # noqa: PLC0415 - not for the default

        validated = replies.validated
        with self.history.guarding():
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
        self.monitor.hear(result.measurements)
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
        request = transport.request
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
        return Replies(
            plan, request, validated, trim, observed, transport.report_traffic(server_round, validated, self.history.byte_count)
        )

    def _bound_metrics(self, replies: Sequence[Update | Evaluation], attackers: int, asked: int) -> None:
        """Set the bound on the means of these replies' metrics."""
        sent = {reply.node_id: reply.metrics for reply in replies}
        self.guard.bound = MetricBound(sent, attackers, self.nodes.roster or Roster(), self.nodes.labels, asked)

    def _note_moves(self, replies: Replies, round_: Round, outcome: Outcome) -> None:
        """Show the monitor how far each update pulls the step."""
        norms = {**outcome.norms, **replies.validated.norms}
        self.monitor.note_moves(round_, norms, outcome.weights)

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
            self.history.savings = Savings.of(statistics)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], sum_up: Callable[[int, Sequence[Evaluation]], MetricRecord]
    ) -> MetricRecord | None:
        """Validate the evaluation replies, and return their aggregated metrics with reply counts; None if none came.

        The app's own strategy aggregates if there is one, and otherwise ``sum_up``.
        """
        accepted = self.transport.receive_evaluations(replies, self.history.byte_count)
        evaluation = self.transport.evaluation
        if not accepted and not evaluation.rejected:
            return None
        sample = evaluation.sample(accepted)
        self.history.progress.hear_nodes(server_round, sample.replies, evaluation.attackers)
        self.history.check_evaluations(server_round, sample)
        if self.adapter is not None:
            sum_up = self.adapter.sum_up
        self._bound_metrics(accepted, evaluation.attackers, len(evaluation.nodes))
        with self.history.guarding():
            result = sum_up(server_round, accepted)
        self.guard.bound.log("aggregate_evaluate")
        self.history.evaluated(server_round, result, "nodes")
        result.update(evaluation.counts(len(accepted)))
        result.update(self.transport.evaluation_traffic())
        return result

    # -- checkpoints -------------------------------------------------------------------------------------------------------

    def save(self) -> RecordDict:
        """Return the records of the `ServerState`."""
        from flwr_robustcomp.strategies.monitoring.state import HistoryState  # noqa: PLC0415 - only for checkpoints
        from flwr_robustcomp.strategies.server.state import ServerState  # noqa: PLC0415 - only for checkpoints

        history = HistoryState.of(self.history)
        downlink = self.transport.downlink_encoder.save()
        return to_records(ServerState(history, downlink, self.bits.rate, self.remainders.by_label or None))

    def resume_from(self, records: RecordDict) -> None:
        """Go on from the records of `save`. All are read first, so a `ConfigurationError` changes nothing."""
        from flwr_robustcomp.strategies.server.state import ServerState  # noqa: PLC0415 - as above

        state = from_records(ServerState, records)
        encoder = self.transport.downlink_encoder
        encoder.resume(encoder.load(state.downlink))
        state.history.apply_to(self.history)
        self.bits = BitController(self.transport.packing, state.rate)
        self.remainders = Remainders(state.remainders or {})


def _largest_minority(nodes: int) -> int:
    return max(0, nodes - 1) // 2

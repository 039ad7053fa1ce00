"""`Server`, the round logic that all strategies share: receive, filter, aggregate, post-process. It is no Flower strategy."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import Bulyan, FedTrimmedAvg, MultiKrum
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.flower.clipping import skipped_arrays
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.finish import Finish
from flwr_robustcomp.strategies.core.moves import measure_moves
from flwr_robustcomp.strategies.core.next_model import finite_norm, is_finite_model, median_delta, new_buffers, weighted_mean
from flwr_robustcomp.strategies.core.round import NextModel, Outcome, Round, SkippedRound, check_outcome
from flwr_robustcomp.strategies.flower.builtin import flower_ancestors, has_rule, is_optimiser
from flwr_robustcomp.strategies.hosting import Combined, Host
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates, sizes_of
from flwr_robustcomp.strategies.replies.bit_rate import Step
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import NO_GARBAGE, RoundReport
from flwr_robustcomp.strategies.server.transport import Transport

__all__ = ["AggregationPlan", "RoundResult", "Server"]


@dataclass(frozen=True)
class AggregationPlan:
    """The aggregation settings that a strategy passes to `Server` for a round.

    Attributes
    ----------
    name : str
        The strategy's class name.
    aggregate : callable or None
        Runs the defence stages. If None, the app's strategy gets all accepted updates, scaled by ``step_size``.
    trim, trims
        The count or fraction of Byzantine nodes that the strategy expects, and the same for each stage that expects any.
    radius : float or None
        The radius of the l2 ball that the model is projected onto.
    believes_sizes : bool
        Whether reported example counts serve as weights when no Byzantine nodes are expected.
    rooted : bool
        Whether a root weights the nodes, in the place of a robust rule of Flower's.
    learning_rate : float
        The factor on the mean update that ``aggregate`` has already put into its step.
    """

    name: str
    aggregate: Callable[[Round], Outcome] | None = None
    trim: int | float = 0
    trims: Sequence[int | float] = ()
    radius: float | None = None
    believes_sizes: bool = False
    step_size: float = 1.0
    rooted: bool = False
    learning_rate: float = 1.0


@dataclass(frozen=True)
class RoundResult:
    """A training round's report, new model (``arrays``; None if skipped), and the ``metrics`` of the app's strategy, if any."""

    report: RoundReport
    screened: Screened
    arrays: ArrayRecord | None = None
    metrics: Mapping[str, Any] | None = None
    outcome: Outcome | None = None


@dataclass(eq=False)
class Server:
    """Runs the rounds. The app's own strategy aggregates if there is one (``host``); otherwise the Byzantine defence does."""

    transport: Transport
    host: Host | None = None
    _one_model: bool = True  # whether this round's nodes all trained the same weights, and replaced none

    @property
    def private(self) -> bool:
        """Whether the app's strategy is wrapped for differential privacy."""
        return self.host is not None and self.host.private

    @property
    def takes_plain_steps(self) -> bool:
        """Whether one model follows the mean of fresh updates, as under FedAvg, without an optimiser or a step of the app's."""
        host = self.host
        if host is not None:
            applies_updates_itself = host.has_own_code and host.differences
            if not host.averages or is_optimiser(host.core) or applies_updates_itself:
                return False
        return self._one_model and not self.transport.arrivals.asynchronous

    def aggregate_train(self, server_round: int, replies: Iterable[Message], defence: AggregationPlan) -> RoundResult:
        """Compute the next model from a round's replies. No client reply can cause an exception."""
        self.transport.trims = (defence.trim, *defence.trims, *_trims_of(self.host))
        if self.host is not None and "FedOpt" in flower_ancestors(self.host.core):
            self.transport.receiver.expect_adaptive_optimiser()
        screened = self.transport.receive(replies)
        result = self._aggregate(server_round, screened, defence)
        evidence = self.transport.history.evidence
        evidence.private = self.private or self.transport.outgoing.private
        if result.screened.accepted and not evidence.private:  # the noise would hide the model's statistics
            expected = self.transport.receiver.expected
            arrays = result.arrays
            if arrays is not None and expected.layout.app_dtypes:
                arrays = wire.to_arrays(wire.float_tensors(arrays))
            evidence.compare_variances(result.screened.accepted, expected.model, arrays)
        self.transport.settle(result.screened)
        return result

    def _aggregate(self, server_round: int, screened: Screened, plan: AggregationPlan) -> RoundResult:
        largest_minority = max(0, (len(screened.accepted) - 1) // 2)
        trim = min(trim_of(plan.trim, screened.voters), largest_minority)
        self._prepare_replies(screened, plan, trim)
        attackers = max(trim_of(each, screened.voters) for each in self.transport.trims)
        reading = self.transport.align(screened, min(attackers, max(0, screened.voters - 1) // 2))
        overshoots = reading is not None and not self.transport.admits_step(reading)
        report = self.transport.outgoing.traffic.account(RoundReport(server_round), bytes_sent_ahead=self.transport.sent_ahead)
        self.transport.sent_ahead = 0
        why = self.transport.policy.shortfall(len(screened.accepted), screened.voters)
        if why is not None:
            return RoundResult(replace(report, skipped=why, quorum=False), screened)
        if overshoots:  # before the defence and the app's strategy, which would remember the round
            return RoundResult(replace(report, skipped="the step overshoots at so few bits"), screened)

        round_ = self._round(server_round, screened)
        report = replace(report, kept=tuple(round_.nodes), delta=median_delta(round_.updates))
        outcome = None
        if plan.aggregate is not None:
            outcome, report = _defend(plan, plan.aggregate, round_, report)
            if outcome is None:
                return RoundResult(report, screened)
            history = self.transport.history
            norms = {**outcome.norms, **screened.norms}
            history.evidence.moves = measure_moves(round_, norms, outcome.weights, followed=history.changes.directions)

        decoded = self._ready_to_combine(round_, screened, plan, outcome)
        combined = self._combine(decoded, trim)
        accepted = {update.node_id for update in screened.accepted} - screened.spent  # a host may have rejected some more
        kept: tuple[int, ...] = ()
        if combined.counted:
            kept = tuple(node for node in report.kept if node in accepted)
        report = replace(report, kept=kept, skipped=combined.skipped, quorum=combined.quorum)
        if reading is not None:
            self.transport.note_step(reading, self._step_to(combined.model, plan.learning_rate * decoded.step_size, outcome))
        if combined.model is None:
            return RoundResult(report, screened, None, combined.metrics)
        model = combined.model
        if outcome is not None and outcome.after_step is not None:
            model = outcome.after_step(model)
        return RoundResult(replace(report, step=model.step), screened, model.arrays, combined.metrics, outcome)

    def _step_to(self, model: NextModel | None, learning_rate: float, outcome: Outcome | None) -> Step | None:
        """Describe a round's step; None if the app's strategy has returned no model, or one of another form."""
        if model is None or model.step is None:
            return None
        has_optimiser = self.host is not None and is_optimiser(self.host.core)
        has_momentum = outcome is not None and (outcome.has_momentum or bool(outcome.state))
        has_late_replies = self.transport.arrivals.staleness_limit > 0
        return Step(model.arrays, model.step, learning_rate, carries_over=has_optimiser or has_momentum or has_late_replies)

    def _prepare_replies(self, screened: Screened, plan: AggregationPlan, trim: int) -> None:
        """Fit the replies to the app's strategy, in place. Their zero padding moves the start of the step, past the stages."""
        transport = self.transport
        arrays_replaced = False
        if self.host is not None:
            warn = not transport.history.reports and plan.step_size == 1
            self.host.screen(screened, transport.receiver.expected, trim, warn=warn)
            if self.host.may_sum and plan.step_size == 1 and not transport.outgoing.private:
                arrays_replaced = transport.rebase(screened)
            transport.receiver.pad(screened, trim)
        self._one_model = not (arrays_replaced or transport.receiver.expected.personal)

    def _round(self, server_round: int, screened: Screened) -> Round:
        transport = self.transport
        receiver = transport.receiver
        expected = receiver.expected
        asked = {*screened.asked, *screened.late}
        if self.private:  # every node that was asked counts, if only with a zero update
            missing = len(asked) - len(screened.accepted)
            absent = 0
        else:
            missing = screened.missing if transport.arrivals.cuts else 0
            malformed = {rejection.node_id for rejection in screened.rejected if rejection.reason not in NO_GARBAGE}
            silent = asked - malformed - {update.node_id for update in screened.accepted}
            absent = max(0, len(silent) - missing) + transport.history.resting
        known_norms = {}
        if receiver.sort_order is not None:
            known_norms[receiver.sort_order] = self._norms(screened, receiver.sort_order)
        return Round(
            server_round,
            transport.packing if expected.subspace.folds > 1 else transport.packing.folded(1),
            expected.layout,
            expected.spans,
            receiver.model,
            screened.accepted,
            screened.rejected,
            transport.policy,
            left_out=transport.history.exclusion.count,
            missing=missing,
            absent=absent,
            known_norms=known_norms,
            asked=len(asked) - len(screened.abstentions),
            private=self.private,
            full_norms=screened.full_norms,
            stand_ins=frozenset(screened.staleness),
            needs_terms=self.host is not None and not self.host.stays_packed,
        )

    def _norms(self, screened: Screened, order: float) -> dict[int, float]:
        """Return the norm of every update. Under differential privacy buffers count too, as they reach the mean as they are."""
        expected = self.transport.receiver.expected
        norms = {}
        for update in screened.accepted:
            node = update.node_id
            norms[node] = screened.norms.get(node) or expected.of(node).norm(update, order)
        if self.private:
            skipped = skipped_arrays(expected.model)
            for update in screened.accepted:
                buffers = {name: array for name, array in (update.buffers | update.exact).items() if name not in skipped}
                norms[update.node_id] = math.hypot(norms[update.node_id], _distance(buffers, expected.model))
        return norms

    def _ready_to_combine(
        self, round_: Round, screened: Screened, plan: AggregationPlan, outcome: Outcome | None
    ) -> AcceptedUpdates:
        """Choose the model that the step starts from, its repairs and any buffers that no stage has set.

        The updates are decoded when they are read. ``outcome``, if given, says which to drop and how to clip the rest.
        """
        expected = self.transport.receiver.expected
        start = round_.model
        repairs_ranges = not (expected.personal or round_.private or self.transport.outgoing.private)
        trim = None
        if repairs_ranges:
            trim = round_.to_trim(plan.trim)
        if outcome is None:
            sizes: dict[int, Any] = {update.node_id: update.metrics[expected.weight_key] for update in round_.updates}
            return AcceptedUpdates(screened, expected, Finish(round_, start, trim), sizes, plan.step_size)
        kept = {node: weight for node, weight in zip(round_.nodes, outcome.weights, strict=True) if weight > 0}
        sizes = sizes_of(round_.updates, outcome.sizes)
        if any(update.padding for update in round_.updates):  # the app undoes padding by these sizes, whatever was clipped
            kept = {node: sizes[node] for node in kept}
        if expected.personal.keys() & kept:  # the step starts from the mean of the models that the nodes were sent
            models = [expected.of(node).model for node in kept]
            start = {name: weighted_mean([model[name] for model in models], list(kept.values())) for name in start}
        buffers = outcome.buffers
        if buffers is None:  # weighted means only without any trim; otherwise medians
            weights = None
            if plan.believes_sizes and kept and not plan.trim and not plan.trims:
                weights = outcome.weights
            buffers = new_buffers(round_.updates, round_.layout, start, weights)
        finish = Finish(round_, start, trim, plan.radius)
        unanimous = plan.rooted and self.host is not None and has_rule(self.host.core)
        return KeptUpdates(screened, expected, finish, sizes, outcome.step_size, outcome, buffers, unanimous)

    def _combine(self, decoded: AcceptedUpdates, trim: int) -> Combined:
        if self.host is not None:
            return self._combine_in_host(self.host, decoded, trim)
        try:
            return Combined(decoded.mean())
        except SkippedRound as skipped:
            return Combined(skipped=str(skipped), counted=False)

    def _combine_in_host(self, host: Host, decoded: AcceptedUpdates, trim: int) -> Combined:
        """Aggregate with the app's strategy. If it raises, the round is skipped, unless the exception `ends_run`."""
        if isinstance(decoded, KeptUpdates) and host.stays_packed:
            return host.attempt(functools.partial(host.combine_packed, decoded))
        from flwr_robustcomp.strategies.hosting.dense_aggregation import DenseAggregation  # noqa: PLC0415 - not for the default

        return DenseAggregation(host, self.transport.history.roster or Roster()).combine(decoded, trim)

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
        if self.host is not None:
            sum_up = self.host.sum_up
        result = sum_up(server_round, accepted)
        self.transport.history.evaluated(server_round, result, "nodes")
        result.update(evaluation.counts(len(accepted)))
        result.update(self.transport.outgoing.traffic.evaluation_metrics())
        return result


def _defend(
    plan: AggregationPlan, aggregate: Callable[[Round], Outcome], round_: Round, report: RoundReport
) -> tuple[Outcome | None, RoundReport]:
    """Run the defence; return its outcome (None if the round is skipped) and the report updated with its results."""
    try:
        outcome = aggregate(round_)
    except SkippedRound as skipped:
        report = replace(report, trimmed=skipped.trimmed, filtered=skipped.filtered, norms=skipped.norms)
        return None, replace(report, kept=(), delta=None, skipped=str(skipped), quorum=False)
    except ConfigurationError as error:
        return None, replace(report, kept=(), delta=None, skipped=str(error), quorum=False)
    why = check_outcome(outcome, round_, plan.name)
    if why is not None:
        return None, replace(report, kept=(), delta=None, skipped=why)
    weight_of = dict(zip(round_.nodes, outcome.weights, strict=True))
    sizes = {**outcome.sizes, **outcome.credited_sizes}
    total = sum(sizes.values())
    weaknesses = [note for note in (outcome.weakened, round_.budget.shortfall(plan.trim)) if note]
    report = replace(
        report,
        kept=tuple(node for node, weight in weight_of.items() if weight > 0),
        trimmed={node: outcome.norms.get(node, 0.0) for node, weight in weight_of.items() if weight <= 0},
        threshold=outcome.threshold,
        norms=dict(outcome.norms),
        weakened="; ".join(weaknesses) or None,
        filtered=dict(outcome.filtered),
        survived=dict(outcome.survived),
        spread=outcome.spread,
        weights={node: size / total for node, size in sizes.items()},
    )
    if not is_finite_model(outcome.state):
        return None, replace(report, kept=(), skipped="what the step carries overflows")
    return outcome, report


def _trims_of(host: Host | None) -> tuple[int | float, ...]:
    """Return the count or fraction of Byzantine nodes that the app's strategy expects, if it is a robust rule of Flower's."""
    if host is None:
        return ()
    if isinstance(host.core, MultiKrum | Bulyan):
        return (host.core.num_malicious_nodes,)
    if isinstance(host.core, FedTrimmedAvg):
        return (float(host.core.beta),)
    return ()


def _distance(arrays: Mapping[str, Tensor], model: Mapping[str, Tensor]) -> float:
    """Return the l2 distance between ``arrays`` and the model's arrays of the same names."""
    return math.hypot(*(finite_norm((array.double() - model[name].double()).reshape(-1)) for name, array in arrays.items()))

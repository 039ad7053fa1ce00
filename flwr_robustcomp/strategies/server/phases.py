"""The phases that take a round's validated replies to its result, and the gauges that measure them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from flwr.app import ArrayRecord
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound, check_outcome
from flwr_robustcomp.defence.sums import (
    PackedSum,
    finite_norm,
    is_finite_model,
    median_delta,
    new_buffers,
    sizes_of,
    weighted_mean,
)
from flwr_robustcomp.defence.verdicts import NO_GARBAGE
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.bits.controller import Observed
from flwr_robustcomp.strategies.hosting import Combined
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.post_processing import NextModel, PostProcessor, Remainders
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.transport import Transport


class Replies(NamedTuple):
    """A round's validated replies, fitted to the combiner and in one subspace."""

    plan: RoundPlan
    request: RoundRequest
    validated: ValidatedReplies
    trim: int  # how many of the accepted updates may be Byzantine
    bits: Observed
    report: RoundReport  # with the round's traffic


@dataclass(frozen=True)
class RoundResult:
    """A training round's report, new model (``arrays``; None if skipped), and the ``metrics`` of the app's strategy, if any."""

    report: RoundReport
    validated: ValidatedReplies
    arrays: ArrayRecord | None = None
    metrics: Mapping[str, Any] | None = None
    outcome: Outcome | None = None


class Skip(Exception):
    """Ends a round without a new model. ``quorum`` is false if it counts towards the failures in a row that end the run."""

    def __init__(
        self, report: RoundReport, why: str | None, *, quorum: bool = True, metrics: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__(why)
        self.report = replace(report, skipped=why, quorum=quorum, kept=(), shares={})
        self.metrics = metrics


def admit(replies: Replies, transport: Transport, resting: int) -> Round:
    """Return the defence's input, if the replies meet the quorum and may move the model. ``resting`` nodes sit out."""
    validated = replies.validated
    request = replies.request
    shortfall = transport.policy.shortfall(len(validated.accepted), validated.voters)
    if shortfall is not None:
        raise Skip(replies.report, shortfall, quorum=False)
    if len(validated.accepted) < replies.plan.quorum:
        why = f"the noise for privacy needs {replies.plan.quorum} replies, and {len(validated.accepted)} were accepted"
        raise Skip(replies.report, why, quorum=False)
    if replies.bits.overshoots:  # before the defence and the app's strategy, which would remember the round
        raise Skip(replies.report, "the step overshoots at so few bits")

    asked = {*validated.asked, *validated.late}.difference(request.without_model)
    if replies.plan.adds_noise:  # every node that was asked counts, if only with a zero update
        missing = len(asked) - len(validated.accepted)
        absent = 0
    else:
        missing = validated.missing if transport.arrivals.cuts else 0
        malformed = {rejection.node_id for rejection in validated.rejected if rejection.reason not in NO_GARBAGE}
        silent = asked - malformed - {update.node_id for update in validated.accepted}
        absent = max(0, len(silent) - missing) + resting
    known_norms = {}
    if request.sort_order is not None:
        known_norms[request.sort_order] = _norms(replies, request.sort_order)
    return Round(
        replies.report.round_,
        transport.packing if request.subspace.folds > 1 else transport.packing.folded(1),
        request.layout,
        request.spans,
        transport.receiver.model,
        validated.accepted,
        validated.rejected,
        transport.policy,
        left_out=transport.nodes.left_out,
        missing=missing,
        absent=absent,
        known_norms=known_norms,
        asked=len(asked) - len(validated.abstentions),
        private=replies.plan.has_wrapper,
        full_norms=validated.full_norms,
        stand_ins=frozenset(validated.staleness),
        needs_terms=replies.plan.reads_updates,
        labels=transport.nodes.labels,
        models={node: group.model for group in request.groups for node in group.nodes} if len(request.groups) > 1 else {},
        groups=request.groups if replies.plan.runs_own_code and not replies.plan.private else (),
        conditions=replies.plan.conditions,
    )


def _norms(replies: Replies, order: float) -> dict[int, float]:
    """Return the norm of every update. Under differential privacy buffers count too, as they reach the mean as they are."""
    validated = replies.validated
    request = replies.request
    norms = {}
    for update in validated.accepted:
        node = update.node_id
        norms[node] = validated.norms.get(node) or request.of(node).norm(update, order)
    if replies.plan.adds_noise:
        for update in validated.accepted:
            buffers = update.buffers | update.exact
            norms[update.node_id] = math.hypot(norms[update.node_id], _distance(buffers, request.model))
    return norms


def _distance(arrays: Mapping[str, Tensor], model: Mapping[str, Tensor]) -> float:
    """Return the l2 distance between ``arrays`` and the model's arrays of the same names."""
    return math.hypot(*(finite_norm((array.double() - model[name].double()).reshape(-1)) for name, array in arrays.items()))


@contextmanager
def skipping(report: RoundReport) -> Iterator[None]:
    """Return the context of the defence, in which `SkippedRound` and `ConfigurationError` skip the round."""
    try:
        yield
    except SkippedRound as skipped:
        report = replace(report, trimmed=skipped.trimmed, filtered=skipped.filtered, norms=skipped.norms)
        raise Skip(report, str(skipped), quorum=False) from skipped
    except ConfigurationError as error:
        raise Skip(report, str(error), quorum=False) from error


def report_undefended(replies: Replies, round_: Round) -> RoundReport:
    """Return the report of a round without a defence, which keeps every update."""
    sizes = {update.node_id: update.weight for update in round_.updates}
    shares = _shares(replies.plan, sizes)
    return replace(replies.report, kept=tuple(round_.nodes), delta=median_delta(round_.updates), shares=shares)


def report_defence(replies: Replies, round_: Round, outcome: Outcome) -> RoundReport:
    """Check the defence's ``outcome``, and add it to the report."""
    report = replies.report
    overflow = check_outcome(outcome, round_, replies.plan.strategy)
    if overflow is not None:
        raise Skip(report, overflow)
    report = _with_outcome(report, round_, outcome, replies.plan.trim)
    if not is_finite_model(outcome.state):
        raise Skip(report, "what the step carries overflows")
    if outcome.unclipped is None and not isinstance(outcome.step, PackedSum):
        return report
    unclipped = outcome.unclipped or {}
    parts = {node: weight * unclipped.get(node, 1.0) for node, weight in zip(round_.nodes, outcome.weights, strict=True)}
    return replace(report, shares=_shares(replies.plan, parts))


def _shares(plan: RoundPlan, parts: Mapping[int, float]) -> dict[int, float]:
    """Return the updates' normalised ``parts`` of their mean; none if the combiner does not take that mean."""
    if plan.adds_noise:  # which fits equal weights
        parts = {node: float(part > 0) for node, part in parts.items()}
    elif plan.has_rule or not (plan.follows_mean or plan.has_optimiser):
        return {}
    total = math.fsum(max(part, 0.0) for part in parts.values())
    return {node: max(part, 0.0) / total for node, part in parts.items()} if total else {}


def _with_outcome(report: RoundReport, round_: Round, outcome: Outcome, trim: int | float) -> RoundReport:
    weight_of = dict(zip(round_.nodes, outcome.weights, strict=True))
    sizes = {**outcome.sizes, **outcome.credited_sizes}
    total = sum(sizes.values())
    weaknesses = [note for note in (outcome.weakened, round_.budget.shortfall(trim)) if note]
    return replace(
        report,
        kept=tuple(node for node, weight in weight_of.items() if weight > 0),
        delta=median_delta(round_.updates),
        trimmed={node: outcome.norms.get(node, 0.0) for node, weight in weight_of.items() if weight <= 0},
        threshold=outcome.threshold,
        norms=dict(outcome.norms),
        weakened="; ".join(weaknesses) or None,
        filtered=dict(outcome.filtered),
        survived=dict(outcome.survived),
        spread=outcome.spread,
        weights={node: size / total for node, size in sizes.items()},
    )


def select(replies: Replies, round_: Round, outcome: Outcome | None, remainders: Remainders) -> AcceptedUpdates:
    """Return the combiner's input: the updates that the defence kept, clipped when they are read.

    This also chooses the model that the step starts from, its repairs, and any buffers that no stage has set.
    """
    request = replies.request
    plan = replies.plan
    start = round_.model
    repairs_ranges = not (request.personal or replies.plan.private)
    trim = round_.to_trim(plan.trim) if repairs_ranges else None
    if outcome is None:
        sizes: dict[int, Any] = {update.node_id: update.metrics[request.weight_key] for update in round_.updates}
        if replies.plan.adds_noise:  # which fits equal weights
            sizes = sizes_of(round_.updates, {})
        repairs = PostProcessor(round_, start, trim, remainders=remainders)
        return AcceptedUpdates(replies.validated, request, repairs, sizes, plan.step_size)

    kept = {node: weight for node, weight in zip(round_.nodes, outcome.weights, strict=True) if weight > 0}
    sizes = sizes_of(round_.updates, outcome.sizes)
    if any(update.padding for update in round_.updates):  # the app undoes padding by these sizes, whatever was clipped
        kept = {node: sizes[node] for node in kept}
    if request.personal.keys() & kept:  # the step starts from the mean of the models that the nodes were sent
        models = [request.of(node).model for node in kept]
        start = {name: weighted_mean([model[name] for model in models], list(kept.values())) for name in start}
    buffers = outcome.buffers
    if buffers is None:  # weighted means only without any trim; otherwise medians
        weights = None
        if plan.believes_sizes and kept and not plan.trim and not plan.stage_trims:
            weights = outcome.weights
        buffers = new_buffers(round_.updates, round_.layout, start, weights)
    repairs = PostProcessor(round_, start, trim, plan.radius, remainders)
    unanimous = plan.root_sets_weights and plan.has_rule
    return KeptUpdates(replies.validated, request, repairs, sizes, outcome.step_size, outcome, buffers, unanimous)


def finish(replies: Replies, report: RoundReport, outcome: Outcome | None, combined: Combined) -> RoundResult:
    """Return the round's result, after any corrections that the stages make to the next model."""
    validated = replies.validated
    report = replace(report, kept=tuple(node for node in report.kept if node not in validated.spent))
    model = combined.model
    if model is None:
        raise Skip(report, combined.skipped, quorum=combined.quorum, metrics=combined.metrics)
    if outcome is not None and outcome.after_step is not None:
        model = outcome.after_step(model)
    return RoundResult(replace(report, step=model.step), validated, model.arrays, combined.metrics, outcome)


class Gauges:
    """The measurements of one round, in their order. This base class takes none."""

    def before_step(self, updates: AcceptedUpdates) -> None:
        """Measure the defence's aggregate, before the next model takes its place."""

    def after_step(self, model: NextModel | None) -> None:
        """Keep for the downlink how far an optimiser has lengthened the aggregate."""

    def after_round(self, replies: Replies, arrays: ArrayRecord | None) -> None:
        """Compare the nodes' running variances with those of the next model, if there is one."""


class _Measuring(Gauges):
    def __init__(self, monitor: Monitor, plan: RoundPlan) -> None:
        self._monitor = monitor
        self._plan = plan
        self._is_defended = False
        self._aggregate_norm: float | None = None

    def before_step(self, updates: AcceptedUpdates) -> None:
        if not isinstance(updates, KeptUpdates):
            return
        self._is_defended = True
        self._aggregate_norm = updates.outcome.aggregate_norm
        # Among several models, the app's step also undoes their differences, and says nothing of the nodes' lag.
        if self._aggregate_norm is None and self._plan.may_lengthen_steps and self._plan.one_model:
            self._aggregate_norm = updates.step_norm()

    def after_step(self, model: NextModel | None) -> None:
        if self._is_defended and model is not None and model.step is not None:
            self._monitor.note_gain(model.step, self._aggregate_norm)

    def after_round(self, replies: Replies, arrays: ArrayRecord | None) -> None:
        if not replies.validated.accepted:
            return
        if arrays is not None and replies.request.layout.app_dtypes:
            arrays = wire.to_arrays(wire.float_tensors(arrays))
        self._monitor.compare_variances(replies.validated.accepted, replies.request.model, arrays)


def gauges_of(monitor: Monitor, plan: RoundPlan) -> Gauges:
    """Return the gauges of a round."""
    return Gauges() if plan.private else _Measuring(monitor, plan)
